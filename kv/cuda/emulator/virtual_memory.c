// The functions of "Virtual Memory Management" in the driver API manual.
//
// Physical memory is a memfd, and each handle, mapping and exported descriptor has it open. It is
// therefore freed with the last of them, in whichever process that is.
#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "emulator.h"

#define GRANULARITY HUGE_PAGE_BYTES
// Memory without the exportable handle type is marked by this mode.
#define PRIVATE_MODE 0600

struct reservation {
    struct reservation *next;
    CUdeviceptr base;
    size_t size;
    char *shadow;
};

struct physical {
    struct physical *next;
    int fd;
    bool is_imported;
};

static struct reservation *reservations;
static struct physical *handles;

static struct stat describe(int fd) {
    struct stat file = {0};
    fstat(fd, &file);
    return file;
}

static struct reservation **find_reservation(CUdeviceptr address, size_t size) {
    struct reservation **link = &reservations;
    while (*link && !(address >= (*link)->base && address + size <= (*link)->base + (*link)->size))
        link = &(*link)->next;
    return link;
}

static struct physical **find_handle(const struct physical *handle) {
    struct physical **link = &handles;
    while (*link && *link != handle)
        link = &(*link)->next;
    return link;
}

// Takes ownership of `fd`.
static CUresult add_handle(struct physical **handle, int fd, bool is_imported) {
    REQUIRE(fd >= 0, OUT_OF_MEMORY);

    *handle = malloc(sizeof **handle);
    **handle = (struct physical){handles, fd, is_imported};
    handles = *handle;
    adjust_gauge("live_physical_handles", 1);
    return CUDA_SUCCESS;
}

static int duplicate(int fd) {
    return fcntl(fd, F_DUPFD_CLOEXEC, 0);
}

// Returns whether whole mappings cover the range.
static bool is_tiled(CUdeviceptr address, size_t size) {
    CUdeviceptr end = address + size;
    while (address < end) {
        struct memory *memory = find_memory(address, 1);
        if (!memory || memory->kind != MEMORY_MAPPED || memory->base != address)
            return false;
        address += memory->size;
    }
    return size > 0 && address == end;
}

bool is_mapped_range(CUdeviceptr address, size_t size) {
    struct memory *first = find_memory(address, 1);
    struct memory *last = find_memory(address + size - 1, 1);
    return first && last && *find_reservation(address, size) &&
           is_tiled(first->base, last->base + last->size - first->base);
}

static CUresult check_properties(const CUmemAllocationProp *properties) {
    REQUIRE(properties && properties->type == CU_MEM_ALLOCATION_TYPE_PINNED, INVALID_VALUE);
    if (properties->location.type != CU_MEM_LOCATION_TYPE_DEVICE ||
        properties->requestedHandleTypes > CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR)
        return CUDA_ERROR_NOT_SUPPORTED;

    int device = properties->location.id;
    REQUIRE(device >= 0 && device < config.num_visible, INVALID_DEVICE);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemGetAllocationGranularity(size_t *granularity,
                                              const CUmemAllocationProp *properties, int option) {
    ENTER(NEEDS_INIT);
    REQUIRE(granularity && (option == 0 || option == 1), INVALID_VALUE);
    TRY(check_properties(properties));

    *granularity = GRANULARITY;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemCreate(struct physical **handle, size_t size,
                            const CUmemAllocationProp *properties, uint64_t flags) {
    ENTER(NEEDS_INIT);
    REQUIRE(handle && size > 0 && size % GRANULARITY == 0 && flags == 0, INVALID_VALUE);
    TRY(check_properties(properties));

    int fd = take_gpu_memory(properties->location.id, size);
    if (!properties->requestedHandleTypes)
        fchmod(fd, PRIVATE_MODE);
    return add_handle(handle, fd, false);
}

EXPORT CUresult cuMemRelease(struct physical *handle) {
    ENTER(NEEDS_INIT);
    struct physical **link = find_handle(handle);
    REQUIRE(*link, INVALID_VALUE);

    *link = handle->next;
    close(handle->fd);
    free(handle);
    adjust_gauge("live_physical_handles", -1);
    return CUDA_SUCCESS;
}

// UCX calls this to find out whether memory is of this kind, so other memory is no misuse.
EXPORT CUresult cuMemRetainAllocationHandle(struct physical **handle, CUdeviceptr address) {
    ENTER(NEEDS_INIT);
    struct memory *memory = find_memory(address, 1);
    if (!handle || !memory || memory->kind != MEMORY_MAPPED)
        return CUDA_ERROR_INVALID_VALUE;

    return add_handle(handle, duplicate(memory->fd), memory->is_foreign);
}

// The manual promises this only for a handle from cuMemCreate.
EXPORT CUresult cuMemExportToShareableHandle(int *fd, struct physical *handle, int type,
                                             uint64_t flags) {
    ENTER(NEEDS_INIT);
    REQUIRE(fd && *find_handle(handle) && !handle->is_imported && flags == 0, INVALID_VALUE);
    REQUIRE(type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, NOT_SUPPORTED);
    REQUIRE((describe(handle->fd).st_mode & 0777) != PRIVATE_MODE, INVALID_VALUE);

    *fd = duplicate(handle->fd);
    REQUIRE(*fd >= 0, OUT_OF_MEMORY);
    return CUDA_SUCCESS;
}

// The caller keeps its descriptor.
EXPORT CUresult cuMemImportFromShareableHandle(struct physical **handle, void *fd, int type) {
    ENTER(NEEDS_INIT);
    REQUIRE(type == CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR, NOT_SUPPORTED);
    REQUIRE(handle && find_device_of((intptr_t)fd) >= 0, INVALID_VALUE);

    return add_handle(handle, duplicate((intptr_t)fd), true);
}

EXPORT CUresult cuMemAddressReserve(CUdeviceptr *pointer, size_t size, size_t alignment,
                                    CUdeviceptr hint, uint64_t flags) {
    ENTER(NEEDS_INIT);
    REQUIRE(pointer && size > 0 && flags == 0, INVALID_VALUE);
    REQUIRE(size % getpagesize() == 0 && hint % getpagesize() == 0, INVALID_VALUE);
    REQUIRE((alignment & (alignment - 1)) == 0 && alignment <= GRANULARITY, INVALID_VALUE);

    CUdeviceptr base = take_device_addresses(size);
    char *shadow = base ? reserve_shadow(size) : NULL;
    REQUIRE(shadow, OUT_OF_MEMORY);

    struct reservation *reservation = malloc(sizeof *reservation);
    *reservation = (struct reservation){reservations, base, size, shadow};
    reservations = reservation;
    adjust_gauge("live_reservations", 1);
    *pointer = base;
    return CUDA_SUCCESS;
}

// The shadow stays reserved, because a copy that has outlived its mapping may still be running.
EXPORT CUresult cuMemAddressFree(CUdeviceptr pointer, size_t size) {
    ENTER(NEEDS_INIT);
    struct reservation **link = find_reservation(pointer, size);
    struct reservation *reservation = *link;
    REQUIRE(reservation && reservation->size == size && !find_memory(pointer, size), INVALID_VALUE);

    *link = reservation->next;
    free(reservation);
    adjust_gauge("live_reservations", -1);
    return CUDA_SUCCESS;
}

// No device can access the new mapping yet.
EXPORT CUresult cuMemMap(CUdeviceptr pointer, size_t size, size_t offset, struct physical *handle,
                         uint64_t flags) {
    ENTER(NEEDS_INIT);
    struct reservation *reservation = *find_reservation(pointer, size);
    REQUIRE(reservation && pointer % GRANULARITY == 0 && !find_memory(pointer, size), INVALID_VALUE);
    REQUIRE(*find_handle(handle) && offset == 0 && flags == 0, INVALID_VALUE);
    REQUIRE(size == (size_t)describe(handle->fd).st_size, NOT_SUPPORTED);

    char *shadow = reservation->shadow + (pointer - reservation->base);
    int fd = duplicate(handle->fd);
    REQUIRE(mmap(shadow, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0) == shadow,
            OUT_OF_MEMORY);
    add_memory((struct memory){.kind = MEMORY_MAPPED,
                               .base = pointer,
                               .size = size,
                               .shadow = shadow,
                               .fd = fd,
                               .device = find_device_of(fd),
                               .is_foreign = handle->is_imported});
    return CUDA_SUCCESS;
}

// The real driver may synchronize first but need not, so the emulator does not.
EXPORT CUresult cuMemUnmap(CUdeviceptr pointer, size_t size) {
    ENTER(NEEDS_INIT);
    REQUIRE(is_tiled(pointer, size), INVALID_VALUE);

    for (struct memory *memory; (memory = find_memory(pointer, size));) {
        int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE | MAP_FIXED;
        mmap(memory->shadow, memory->size, PROT_READ | PROT_WRITE, flags, -1, 0);
        close(memory->fd);
        release_memory(memory);
    }
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemSetAccess(CUdeviceptr pointer, size_t size, const CUmemAccessDesc *grants,
                               size_t num_grants) {
    ENTER(NEEDS_INIT);
    REQUIRE(is_tiled(pointer, size) && grants && num_grants > 0, INVALID_VALUE);

    for (CUdeviceptr address = pointer; address < pointer + size;) {
        struct memory *memory = find_memory(address, 1);
        for (const CUmemAccessDesc *grant = grants; grant < grants + num_grants; grant++) {
            int device = grant->location.id;
            REQUIRE(grant->location.type == CU_MEM_LOCATION_TYPE_DEVICE, INVALID_VALUE);
            REQUIRE(device >= 0 && device < config.num_visible, INVALID_DEVICE);
            REQUIRE(device == memory->device || config.has_peer_access, INVALID_DEVICE);
            memory->access[device] = grant->flags;
        }
        address += memory->size;
    }
    return CUDA_SUCCESS;
}
