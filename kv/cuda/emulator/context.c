// Primary contexts, and each thread's context stack.
#include <unistd.h>

#include "emulator.h"

#define MAX_STACK_DEPTH 64

static struct context contexts[MAX_GPUS];
static uint64_t last_context_id;

static _Thread_local CUcontext stack[MAX_STACK_DEPTH];
static _Thread_local int depth;

CUcontext current_context(void) {
    return depth > 0 ? stack[depth - 1] : NULL;
}

bool has_context(CUdevice device) {
    return contexts[device].num_references > 0;
}

static bool is_context(CUcontext context) {
    return context >= contexts && context < contexts + config.num_visible;
}

EXPORT CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(context, INVALID_VALUE);
    REQUIRE(device >= 0 && device < config.num_visible, INVALID_DEVICE);

    if (contexts[device].num_references == 0) {
        int fd = take_gpu_memory(device, config.context_bytes);
        REQUIRE(fd >= 0, OUT_OF_MEMORY);
        contexts[device] =
            (struct context){.device = device, .id = ++last_context_id, .memory_fd = fd};
        adjust_gauge("live_contexts", 1);
    }
    contexts[device].num_references++;
    *context = &contexts[device];
    return CUDA_SUCCESS;
}

// Releasing the last reference resets the context, which destroys everything in it.
EXPORT CUresult cuDevicePrimaryCtxRelease_v2(CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(device >= 0 && device < config.num_visible, INVALID_DEVICE);
    CUcontext context = &contexts[device];
    REQUIRE(context->num_references > 0, INVALID_CONTEXT);

    if (--context->num_references == 0) {
        destroy_context_streams(context);
        release_context_memory(context);
        close(context->memory_fd);
        context->id = 0;
        adjust_gauge("live_contexts", -1);
    }
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *is_active) {
    ENTER(NEEDS_INIT);
    REQUIRE(flags && is_active, INVALID_VALUE);
    REQUIRE(device >= 0 && device < config.num_visible, INVALID_DEVICE);

    *flags = contexts[device].flags;
    *is_active = contexts[device].num_references > 0;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxGetCurrent(CUcontext *context) {
    ENTER(NEEDS_INIT);
    REQUIRE(context, INVALID_VALUE);

    *context = current_context();
    return CUDA_SUCCESS;
}

// Replaces the top of the stack. NULL pops it.
EXPORT CUresult cuCtxSetCurrent(CUcontext context) {
    ENTER(NEEDS_INIT);
    REQUIRE(!context || is_context(context), INVALID_CONTEXT);

    if (depth > 0)
        depth--;
    if (context)
        stack[depth++] = context;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxPushCurrent_v2(CUcontext context) {
    ENTER(NEEDS_INIT);
    REQUIRE(is_context(context), INVALID_CONTEXT);
    REQUIRE(depth < MAX_STACK_DEPTH, OUT_OF_MEMORY);

    stack[depth++] = context;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxPopCurrent_v2(CUcontext *context) {
    ENTER(NEEDS_INIT);
    REQUIRE(depth > 0, INVALID_CONTEXT);

    if (context)
        *context = current_context();
    depth--;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxGetDevice(CUdevice *device) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(device, INVALID_VALUE);

    *device = current_context()->device;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxGetId(CUcontext context, unsigned long long *id) {
    ENTER(NEEDS_INIT);
    context = context ? context : current_context();
    REQUIRE(id, INVALID_VALUE);
    REQUIRE(is_context(context), INVALID_CONTEXT);
    REQUIRE(context->num_references > 0, CONTEXT_IS_DESTROYED);

    *id = context->id;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxGetFlags(unsigned *flags) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags, INVALID_VALUE);

    *flags = current_context()->flags;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxSetFlags(unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    current_context()->flags = flags;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuCtxSynchronize(void) {
    ENTER(NEEDS_CONTEXT);
    return synchronize_context(current_context());
}

EXPORT CUresult cuCtxEnablePeerAccess(CUcontext peer, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    CUcontext context = current_context();
    REQUIRE(flags == 0, INVALID_VALUE);
    REQUIRE(is_context(peer) && peer->num_references > 0 && peer != context, INVALID_CONTEXT);
    REQUIRE(config.has_peer_access, PEER_ACCESS_UNSUPPORTED);
    if (context->can_access[peer->device])
        return CUDA_ERROR_PEER_ACCESS_ALREADY_ENABLED;

    context->can_access[peer->device] = true;
    return CUDA_SUCCESS;
}
