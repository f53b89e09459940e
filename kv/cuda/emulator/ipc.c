// Interprocess handles. A handle names a memfd of the exporter, which the importer opens in /proc.
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "emulator.h"

enum handle_kind { HANDLE_MEMORY = 0x4d454d, HANDLE_EVENT = 0x455654 };

struct handle {
    uint64_t machine;
    // Tells the exported file from a later one with the same descriptor.
    uint64_t inode;
    enum handle_kind kind;
    int pid;
    int fd;
    int physical_gpu;
};

static CUresult encode_handle(CUipcHandle *encoded, enum handle_kind kind, int fd,
                              CUdevice device) {
    struct stat file;
    REQUIRE(encoded && fstat(fd, &file) == 0, INVALID_VALUE);

    struct handle handle = {config.machine, file.st_ino, kind,
                            getpid(),       fd,          config.visible[device]};
    memset(encoded, 0, sizeof *encoded);
    memcpy(encoded, &handle, sizeof handle);
    return CUDA_SUCCESS;
}

// Checks that the current context may open the handle.
static CUresult decode_handle(struct handle *handle, const CUipcHandle *encoded,
                              enum handle_kind kind) {
    memcpy(handle, encoded, sizeof *handle);
    REQUIRE(handle->kind == kind, INVALID_HANDLE);
    REQUIRE(handle->machine == config.machine, INVALID_HANDLE);
    REQUIRE(handle->pid != getpid(), INVALID_CONTEXT);

    CUdevice device = find_ordinal(handle->physical_gpu);
    REQUIRE(device >= 0, INVALID_VALUE);
    REQUIRE(device == current_context()->device || config.has_peer_access, PEER_ACCESS_UNSUPPORTED);
    return CUDA_SUCCESS;
}

// Returns -1 if the exporter has exited or freed the object.
static int open_exported_file(const struct handle *handle) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/fd/%d", handle->pid, handle->fd);

    struct stat file;
    if (stat(path, &file) != 0 || file.st_ino != handle->inode)
        return -1;
    return open(path, O_RDWR | O_CLOEXEC);
}

EXPORT CUresult cuIpcGetMemHandle(CUipcHandle *handle, CUdeviceptr pointer) {
    ENTER(NEEDS_CONTEXT);
    struct memory *memory = find_memory(pointer, 1);
    REQUIRE(memory && memory->kind == MEMORY_ALLOCATED && memory->base == pointer, INVALID_VALUE);

    return encode_handle(handle, HANDLE_MEMORY, memory->fd, memory->device);
}

EXPORT CUresult cuIpcOpenMemHandle_v2(CUdeviceptr *pointer, CUipcHandle encoded, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(pointer && flags == CU_IPC_MEM_LAZY_ENABLE_PEER_ACCESS, INVALID_VALUE);
    struct handle handle;
    TRY(decode_handle(&handle, &encoded, HANDLE_MEMORY));

    struct memory *memory = find_import(handle.inode);
    if (!memory) {
        int fd = open_exported_file(&handle);
        REQUIRE(fd >= 0, INVALID_HANDLE);
        memory = map_device_memory(MEMORY_IMPORTED, fd, find_ordinal(handle.physical_gpu));
        REQUIRE(memory, MAP_FAILED);
    }

    current_context()->can_access[memory->device] = true;
    memory->num_opens++;
    *pointer = memory->base;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuIpcCloseMemHandle(CUdeviceptr pointer) {
    ENTER(NEEDS_CONTEXT);
    struct memory *memory = find_memory(pointer, 1);
    REQUIRE(memory && memory->kind == MEMORY_IMPORTED && memory->base == pointer, INVALID_VALUE);

    if (--memory->num_opens == 0)
        release_memory(memory);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuIpcGetEventHandle(CUipcHandle *handle, CUevent event) {
    ENTER(NEEDS_INIT);
    TRY(check_event(event));
    REQUIRE(event->fd >= 0 && !event->is_imported, INVALID_HANDLE);

    return encode_handle(handle, HANDLE_EVENT, event->fd, event->context->device);
}

EXPORT CUresult cuIpcOpenEventHandle(CUevent *event, CUipcHandle encoded) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(event, INVALID_VALUE);
    struct handle handle;
    TRY(decode_handle(&handle, &encoded, HANDLE_EVENT));

    int fd = open_exported_file(&handle);
    REQUIRE(fd >= 0, INVALID_HANDLE);
    return create_event(event, fd, true);
}
