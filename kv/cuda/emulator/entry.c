// What every call goes through, and the functions that need no device.
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>

#include "emulator.h"

pthread_mutex_t driver_lock = PTHREAD_MUTEX_INITIALIZER;
bool is_initialized;
_Thread_local bool is_stream_thread;

pthread_mutex_t *lock_driver(void) {
    pthread_mutex_lock(&driver_lock);
    return &driver_lock;
}

void unlock_driver(pthread_mutex_t **lock) {
    pthread_mutex_unlock(*lock);
}

CUresult begin_call(const char *function, enum precondition precondition) {
    count("calls", 1);
    count(function, 1);

    if (is_stream_thread)
        return reject_call(function, "a caller other than a host function",
                           CUDA_ERROR_NOT_PERMITTED);
    if (precondition >= NEEDS_INIT && !is_initialized)
        return reject_call(function, "cuInit", CUDA_ERROR_NOT_INITIALIZED);

    if (precondition == NEEDS_CONTEXT) {
        CUcontext context = current_context();
        if (!context)
            return reject_call(function, "a current context", CUDA_ERROR_INVALID_CONTEXT);
        if (context->num_references == 0)
            return reject_call(function, "a retained context", CUDA_ERROR_CONTEXT_IS_DESTROYED);
        TRY(context->sticky_error);
    }

    struct fault *fault = take_fault(function);
    return fault ? fault->error : CUDA_SUCCESS;
}

CUresult reject_call(const char *function, const char *condition, CUresult error) {
    count("rejected_calls", 1);
    if (config.logs_rejections)
        fprintf(stderr, "CUDA emulator: error %d: %s requires %s\n", error, function, condition);
    return error;
}

EXPORT CUresult cuInit(unsigned flags) {
    ENTER(NEEDS_NOTHING);
    REQUIRE(flags == 0, INVALID_VALUE);
    REQUIRE(config.num_visible > 0, NO_DEVICE);
    REQUIRE(is_initialized || reserve_device_addresses(), OUT_OF_MEMORY);

    is_initialized = true;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDriverGetVersion(int *version) {
    ENTER(NEEDS_NOTHING);
    REQUIRE(version, INVALID_VALUE);

    *version = config.driver_version;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuGetErrorName(CUresult error, const char **name) {
    switch (error) {
    case CUDA_SUCCESS:
        *name = "CUDA_SUCCESS";
        return CUDA_SUCCESS;
#define X(suffix, code)                \
    case code:                         \
        *name = "CUDA_ERROR_" #suffix; \
        return CUDA_SUCCESS;
        FOR_EACH_ERROR(X)
#undef X
    }
    *name = NULL;
    return CUDA_ERROR_INVALID_VALUE;
}

EXPORT CUresult cuGetErrorString(CUresult error, const char **description) {
    return cuGetErrorName(error, description);
}

// Returns the newest version of a function that `version` of the API has.
EXPORT CUresult cuGetProcAddress_v2(const char *name, void **function, int version, uint64_t flags,
                                    int *status) {
    // dlopen takes the loader's lock, under which a library's constructor may call the driver.
    void *self = dlopen("libcuda.so.1", RTLD_LAZY | RTLD_NOLOAD);
    char versioned[128];
    snprintf(versioned, sizeof versioned, "%s_v2", name);
    bool wants_first_version = strcmp(name, "cuMemcpyBatchAsync") == 0 && version < 13000;
    void *found = wants_first_version ? NULL : dlsym(self, versioned);
    found = found ? found : dlsym(self, name);

    ENTER(NEEDS_NOTHING);
    REQUIRE(function && flags <= 2 && version <= config.driver_version, INVALID_VALUE);

    *function = found;
    if (status)
        *status = found == NULL;
    return CUDA_SUCCESS;
}
