// Device allocations and host registrations.
//
// A device pointer is an address in a PROT_NONE reservation, so the CPU faults on it. The bytes
// are in a sparse memfd, whose mapping is the allocation's shadow. Addresses are never reused, so
// a dangling pointer is always detected.
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "emulator.h"

#define RESERVATION_BYTES (8ULL << 40)
#define SMALL_PAGE_BYTES 4096

static CUdeviceptr reservation;
static CUdeviceptr next_address;
static struct memory *live_memory;
static uint64_t last_buffer_id;

// The gauges for the number and the bytes of each kind.
static const char *const GAUGES[][2] = {
    [MEMORY_ALLOCATED] = {"live_allocations", "live_allocated_bytes"},
    [MEMORY_POOLED] = {"live_allocations", "live_allocated_bytes"},
    [MEMORY_IMPORTED] = {"live_ipc_mappings", "live_ipc_mapped_bytes"},
    [MEMORY_REGISTERED] = {"live_host_registrations", "live_host_registered_bytes"},
    [MEMORY_MAPPED] = {"live_virtual_mappings", "live_virtual_mapped_bytes"},
};

bool reserve_device_addresses(void) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
    void *start = mmap(NULL, RESERVATION_BYTES, PROT_NONE, flags, -1, 0);
    if (start == MAP_FAILED)
        return false;

    reservation = (CUdeviceptr)start;
    next_address = align_up(reservation);
    return true;
}

bool is_device_address(CUdeviceptr address) {
    return address - reservation < RESERVATION_BYTES;
}

CUdeviceptr take_device_addresses(size_t size) {
    if (size > RESERVATION_BYTES || !is_device_address(next_address + size))
        return 0;

    // The gap keeps an overrun out of the next allocation.
    CUdeviceptr base = next_address;
    next_address += align_up(size) + HUGE_PAGE_BYTES;
    return base;
}

struct memory *find_memory(CUdeviceptr address, size_t size) {
    for (struct memory *memory = live_memory; memory; memory = memory->next)
        if (address - memory->base < memory->size || memory->base - address < size)
            return memory;
    return NULL;
}

struct memory *find_import(uint64_t inode) {
    for (struct memory *memory = live_memory; memory; memory = memory->next)
        if (memory->kind == MEMORY_IMPORTED && memory->inode == inode &&
            memory->context == current_context())
            return memory;
    return NULL;
}

struct memory *add_memory(struct memory fields) {
    struct memory *memory = calloc(1, sizeof *memory + fields.size / HUGE_PAGE_BYTES);
    *memory = fields;
    memory->context = memory->kind == MEMORY_MAPPED ? NULL : current_context();
    memory->buffer_id = ++last_buffer_id;
    memory->next = live_memory;
    live_memory = memory;

    adjust_gauge(GAUGES[memory->kind][0], 1);
    adjust_gauge(GAUGES[memory->kind][1], memory->size);
    return memory;
}

struct memory *map_device_memory(enum memory_kind kind, int fd, CUdevice device) {
    struct stat file;
    CUdeviceptr base = fstat(fd, &file) == 0 ? take_device_addresses(file.st_size) : 0;
    char *shadow = base ? map_shadow(fd, file.st_size) : NULL;
    if (!shadow) {
        close(fd);
        return NULL;
    }

    return add_memory((struct memory){.kind = kind,
                                      .base = base,
                                      .size = file.st_size,
                                      .shadow = shadow,
                                      .fd = fd,
                                      .inode = file.st_ino,
                                      .device = device,
                                      .is_foreign = kind == MEMORY_IMPORTED});
}

static void free_if_unused(struct memory *memory) {
    if (!memory->is_released || memory->num_pending_copies > 0)
        return;

    if (memory->kind == MEMORY_REGISTERED) {
        for (int device = 0; device < config.num_visible; device++)
            if (memory->page_table_fds[device] >= 0)
                close(memory->page_table_fds[device]);
    } else if (memory->kind != MEMORY_MAPPED) {
        unmap_shadow(memory->shadow, memory->size);
        close(memory->fd);
    }
    free(memory);
}

void release_memory(struct memory *memory) {
    struct memory **link = &live_memory;
    while (*link != memory)
        link = &(*link)->next;
    *link = memory->next;

    adjust_gauge(GAUGES[memory->kind][0], -1);
    adjust_gauge(GAUGES[memory->kind][1], -(int64_t)memory->size);
    memory->is_released = true;
    free_if_unused(memory);
}

void release_context_memory(CUcontext context) {
    for (struct memory *memory = live_memory, *next; memory; memory = next) {
        next = memory->next;
        if (memory->context == context)
            release_memory(memory);
    }
}

void end_memory_access(struct memory *memory) {
    memory->num_pending_copies--;
    free_if_unused(memory);
}

static bool is_allocation(const struct memory *memory) {
    return memory && (memory->kind == MEMORY_ALLOCATED || memory->kind == MEMORY_POOLED);
}

static CUresult allocate(CUdeviceptr *pointer, size_t size, enum memory_kind kind) {
    CUdevice device = current_context()->device;
    REQUIRE(pointer && size > 0, INVALID_VALUE);

    int fd = take_gpu_memory(device, size);
    REQUIRE(fd >= 0, OUT_OF_MEMORY);
    struct memory *memory = map_device_memory(kind, fd, device);
    REQUIRE(memory, OUT_OF_MEMORY);

    *pointer = memory->base;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemAlloc_v2(CUdeviceptr *pointer, size_t size) {
    ENTER(NEEDS_CONTEXT);
    return allocate(pointer, size, MEMORY_ALLOCATED);
}

EXPORT CUresult cuMemAllocAsync(CUdeviceptr *pointer, size_t size, CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    TRY(resolve_stream(&stream));
    return allocate(pointer, size, MEMORY_POOLED);
}

// The real driver may synchronize first but need not, so the emulator does not.
EXPORT CUresult cuMemFree_v2(CUdeviceptr pointer) {
    ENTER(NEEDS_CONTEXT);
    struct memory *memory = find_memory(pointer, 1);
    REQUIRE(is_allocation(memory) && memory->base == pointer, INVALID_VALUE);

    release_memory(memory);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemGetAddressRange_v2(CUdeviceptr *base, size_t *size, CUdeviceptr pointer) {
    ENTER(NEEDS_CONTEXT);
    struct memory *memory = find_memory(pointer, 1);
    REQUIRE(memory && memory->kind != MEMORY_REGISTERED, NOT_FOUND);

    if (base)
        *base = memory->base;
    if (size)
        *size = memory->size;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostRegister_v2(void *pointer, size_t size, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    CUdeviceptr base = (CUdeviceptr)pointer;
    REQUIRE(pointer && size > 0 && flags <= 0xf && !is_device_address(base), INVALID_VALUE);
    REQUIRE(size < config.host_register_limit, INVALID_VALUE);
    REQUIRE(!find_memory(base, size), HOST_MEMORY_ALREADY_REGISTERED);

    // msync fails if a part of the range is not mapped.
    size_t page_offset = base % getpagesize();
    REQUIRE(msync((char *)pointer - page_offset, page_offset + size, MS_ASYNC) == 0, INVALID_VALUE);

    struct memory *memory = add_memory((struct memory){.kind = MEMORY_REGISTERED,
                                                       .base = base,
                                                       .size = size,
                                                       .shadow = pointer,
                                                       .device = current_context()->device});

    // Each GPU that can access the range needs page tables for it. The manual does not promise
    // that huge pages make them smaller.
    size_t table_bytes = (size + SMALL_PAGE_BYTES - 1) / SMALL_PAGE_BYTES;
    table_bytes *= config.page_table_entry_bytes;
    bool has_room = true;
    for (int device = 0; device < config.num_visible; device++) {
        bool is_portable = (flags & CU_MEMHOSTREGISTER_PORTABLE) && has_context(device);
        bool is_mapped = is_portable || device == memory->device;
        memory->page_table_fds[device] = is_mapped ? take_gpu_memory(device, table_bytes) : -1;
        has_room &= !is_mapped || memory->page_table_fds[device] >= 0;
    }
    if (!has_room)
        release_memory(memory);
    REQUIRE(has_room, OUT_OF_MEMORY);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemHostUnregister(void *pointer) {
    ENTER(NEEDS_CONTEXT);
    struct memory *memory = find_memory((CUdeviceptr)pointer, 1);
    REQUIRE(memory && memory->kind == MEMORY_REGISTERED, HOST_MEMORY_NOT_REGISTERED);
    REQUIRE(memory->shadow == pointer, INVALID_VALUE);

    release_memory(memory);
    return CUDA_SUCCESS;
}
