// Stand-in for libcuda with two devices, whose memory is memfds.
//
// The stub enforces the rules that callers could otherwise break unnoticed: calls need a current context, device
// pointers cannot be dereferenced, copies run only when their stream is synchronized, host memory must be page-locked,
// and nothing can be registered or opened twice. It is not thread-safe.

#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { OK = 0, INVALID_VALUE = 1, INVALID_CONTEXT = 201, ALREADY_MAPPED = 208, ECC_UNCORRECTABLE = 214,
       INVALID_HANDLE = 400, ALREADY_REGISTERED = 712 };
// Copies of these sizes fail. Keep in sync with main.rs.
enum { FAILS_TO_ENQUEUE = 13, FAILS_TO_EXECUTE = 17 };
enum { MAX_RANGES = 16, MAX_COPIES = 4096 };

#define DEVICE_BIT (1ULL << 54)
#define REQUIRE(condition, error) do { if (!(condition)) return error; } while (0)

typedef struct { int context; char path[60]; } Handle;
typedef struct { uint64_t base; size_t size; Handle handle; } Range;
typedef struct { void *to; const void *from; size_t size; } Copy;
typedef struct { int count; Copy copies[MAX_COPIES]; } Stream;

// Device allocations and page-locked host memory.
static Range ranges[MAX_RANGES];
// A context is its device's ordinal plus one.
static __thread intptr_t current, previous;

static Range *find(uint64_t address, size_t size) {
    for (Range *range = ranges; range < ranges + MAX_RANGES; range++)
        if (range->base <= address && address + size <= range->base + range->size) return range;
    return NULL;
}

static int insert(Range added) {
    REQUIRE(current, INVALID_CONTEXT);
    for (Range *range = ranges; range < ranges + MAX_RANGES; range++) {
        if (range->size) continue;
        *range = added;
        return OK;
    }
    abort();
}

static int erase(uint64_t base) {
    Range *range = find(base, 1);
    REQUIRE(current, INVALID_CONTEXT);
    REQUIRE(range && range->base == base, INVALID_VALUE);
    *range = (Range){0};
    return OK;
}

static void *backing(uint64_t device) { return (void *)(device ^ DEVICE_BIT); }

static int map(uint64_t *base, Handle handle) {
    int fd = open(handle.path, O_RDWR);
    REQUIRE(fd >= 0, INVALID_HANDLE);
    size_t size = lseek(fd, 0, SEEK_END);
    *base = (uint64_t)mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0) | DEVICE_BIT;
    close(fd);
    return insert((Range){*base, size, handle});
}

static int enqueue(Stream *stream, uint64_t device, const void *host, Copy copy) {
    Range *range = find(device, copy.size);
    REQUIRE(range && find((uint64_t)host, copy.size), INVALID_VALUE);
    REQUIRE(range->handle.context == current, INVALID_CONTEXT);
    REQUIRE(copy.size != FAILS_TO_ENQUEUE && stream->count < MAX_COPIES, INVALID_VALUE);
    stream->copies[stream->count++] = copy;
    return OK;
}

int cuInit(unsigned flags) { return OK; }
int cuGetErrorName(int error, const char **name) { *name = NULL; return INVALID_VALUE; }
int cuDeviceGetCount(int *count) { *count = 2; return OK; }
int cuDeviceGet(int *device, int ordinal) { *device = ordinal; return OK; }
int cuDeviceGetAttribute(int *value, int attribute, int device) { *value = 0; return OK; }
int cuDeviceGetUuid_v2(char *uuid, int device) { memset(uuid, 0xa0 + device, 16); return OK; }
int cuDevicePrimaryCtxRetain(intptr_t *context, int device) { *context = device + 1; return OK; }
int cuDevicePrimaryCtxRelease_v2(int device) { return OK; }
int cuCtxGetCurrent(intptr_t *context) { *context = current; return OK; }
int cuCtxSetCurrent(intptr_t context) { current = context; return OK; }
int cuCtxPushCurrent_v2(intptr_t context) { previous = current; current = context; return OK; }
int cuCtxPopCurrent_v2(intptr_t *context) { *context = current; current = previous; return OK; }
int cuCtxSynchronize(void) { return OK; }

int cuMemAlloc_v2(uint64_t *base, size_t size) {
    Handle handle = {.context = current};
    int fd = memfd_create("device", 0);
    REQUIRE(ftruncate(fd, size) == 0, INVALID_VALUE);
    snprintf(handle.path, sizeof handle.path, "/proc/%d/fd/%d", getpid(), fd);
    return map(base, handle);
}

// Stream-ordered allocations have no IPC handle.
int cuMemAllocAsync(uint64_t *base, size_t size, Stream *stream) {
    *base = DEVICE_BIT;
    return insert((Range){*base, size, {.context = current}});
}

int cuPointerGetAttribute(int *value, int attribute, uint64_t address) {
    enum { DEVICE_ORDINAL = 9, IS_LEGACY_CUDA_IPC_CAPABLE = 10 };
    Range *range = find(address, 1);
    REQUIRE(range, INVALID_VALUE);
    switch (attribute) {
    case DEVICE_ORDINAL: *value = range->handle.context - 1; return OK;
    case IS_LEGACY_CUDA_IPC_CAPABLE: *value = range->handle.path[0] != 0; return OK;
    default: return INVALID_VALUE;
    }
}

int cuMemGetAddressRange_v2(uint64_t *base, size_t *size, uint64_t address) {
    Range *range = find(address, 1);
    REQUIRE(current, INVALID_CONTEXT);
    REQUIRE(range, INVALID_VALUE);
    *base = range->base;
    *size = range->size;
    return OK;
}

int cuIpcGetMemHandle(Handle *handle, uint64_t base) {
    Range *range = find(base, 1);
    REQUIRE(range && range->base == base, INVALID_VALUE);
    *handle = range->handle;
    return OK;
}

int cuIpcOpenMemHandle_v2(uint64_t *base, Handle handle, unsigned flags) {
    REQUIRE(handle.context == current, INVALID_CONTEXT);
    for (Range *range = ranges; range < ranges + MAX_RANGES; range++)
        REQUIRE(memcmp(&range->handle, &handle, sizeof handle), ALREADY_MAPPED);
    return map(base, handle);
}

int cuIpcCloseMemHandle(uint64_t base) { return erase(base); }

int cuMemHostRegister_v2(void *base, size_t size, unsigned flags) {
    REQUIRE(!find((uint64_t)base, 1), ALREADY_REGISTERED);
    return insert((Range){(uint64_t)base, size});
}

int cuMemHostUnregister(void *base) { return erase((uint64_t)base); }
int cuMemcpyHtoD_v2(uint64_t to, const void *from, size_t size) { memcpy(backing(to), from, size); return OK; }
int cuMemcpyDtoH_v2(void *to, uint64_t from, size_t size) { memcpy(to, backing(from), size); return OK; }
int cuStreamCreate(Stream **stream, unsigned flags) { *stream = calloc(1, sizeof(Stream)); return OK; }
int cuStreamDestroy_v2(Stream *stream) { free(stream); return OK; }

int cuMemcpyHtoDAsync_v2(uint64_t to, const void *from, size_t size, Stream *stream) {
    return enqueue(stream, to, from, (Copy){backing(to), from, size});
}

int cuMemcpyDtoHAsync_v2(void *to, uint64_t from, size_t size, Stream *stream) {
    return enqueue(stream, from, to, (Copy){to, backing(from), size});
}

int cuStreamSynchronize(Stream *stream) {
    Copy *end = stream->copies + stream->count;
    stream->count = 0;
    for (Copy *copy = stream->copies; copy < end; copy++) {
        REQUIRE(copy->size != FAILS_TO_EXECUTE, ECC_UNCORRECTABLE);
        memcpy(copy->to, copy->from, copy->size);
    }
    return OK;
}
