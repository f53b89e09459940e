// Streams, each with a thread that runs its operations in order.
//
// A stream's structure is never freed, so that the use of a destroyed handle is detected.
#include <stdlib.h>
#include <unistd.h>

#include "emulator.h"

struct host_call {
    struct operation operation;
    // One of these two is set.
    void (*function)(void *argument);
    void (*callback)(CUstream stream, CUresult status, void *argument);
    void *argument;
};

static CUstream all_streams;

static void sleep_unlocked(useconds_t microseconds) {
    pthread_mutex_unlock(&driver_lock);
    usleep(microseconds);
    pthread_mutex_lock(&driver_lock);
}

void wait_for_fault_removal(const struct fault *fault, int64_t id) {
    while (id != 0 && fault->id == id)
        sleep_unlocked(1000);
}

static void wait_while_stalled(void) {
    struct fault *stall = take_fault("stall");
    if (stall)
        wait_for_fault_removal(stall, stall->id);
}

static void run_next_operation(CUstream stream) {
    wait_while_stalled();
    struct operation *operation = stream->head;
    stream->head = operation->next;

    pthread_mutex_unlock(&driver_lock);
    operation->run(operation, stream);
    free(operation);
    pthread_mutex_lock(&driver_lock);

    stream->num_completed++;
    pthread_cond_broadcast(&stream->has_progressed);
}

static void *run_stream(void *argument) {
    CUstream stream = argument;
    is_stream_thread = true;
    pthread_setname_np(pthread_self(), "cuda-stream");

    LOCK();
    for (;;) {
        while (!stream->head && !stream->is_destroyed)
            pthread_cond_wait(&stream->has_work, &driver_lock);
        if (!stream->head)
            return NULL;

        // The latency exposes callers that use a result without synchronizing.
        if (config.stream_latency_us > 0)
            sleep_unlocked(config.stream_latency_us);
        while (stream->head)
            run_next_operation(stream);
    }
}

static CUresult create_stream(CUstream *created) {
    CUstream stream = malloc(sizeof *stream);
    *stream = (struct stream){.next = all_streams,
                              .context = current_context(),
                              .has_work = PTHREAD_COND_INITIALIZER,
                              .has_progressed = PTHREAD_COND_INITIALIZER};

    pthread_t thread;
    REQUIRE(pthread_create(&thread, NULL, run_stream, stream) == 0, OUT_OF_MEMORY);
    pthread_detach(thread);

    all_streams = stream;
    *created = stream;
    return CUDA_SUCCESS;
}

static void destroy_stream(CUstream stream) {
    if (stream != stream->context->default_stream)
        adjust_gauge("live_streams", -1);
    stream->is_destroyed = true;
    pthread_cond_signal(&stream->has_work);
}

void destroy_context_streams(CUcontext context) {
    for (CUstream stream = all_streams; stream; stream = stream->next)
        if (stream->context == context && !stream->is_destroyed)
            destroy_stream(stream);
}

static bool is_default_stream(CUstream stream) {
    return !stream || stream == CU_STREAM_LEGACY || stream == CU_STREAM_PER_THREAD;
}

CUresult resolve_stream(CUstream *stream) {
    if (is_default_stream(*stream)) {
        CUcontext context = current_context();
        if (!context->default_stream)
            TRY(create_stream(&context->default_stream));
        *stream = context->default_stream;
    }

    REQUIRE(!(*stream)->is_destroyed, INVALID_HANDLE);
    return (*stream)->context->sticky_error;
}

void submit(CUstream stream, struct operation *operation) {
    operation->next = NULL;
    if (stream->head)
        stream->tail->next = operation;
    else
        stream->head = operation;
    stream->tail = operation;

    stream->num_submitted++;
    pthread_cond_signal(&stream->has_work);
}

void fail_stream(CUstream stream, CUresult error) {
    stream->error = error;

    // NVIDIA documents that all further work fails after these errors.
    if (error == CUDA_ERROR_ILLEGAL_ADDRESS || error == CUDA_ERROR_LAUNCH_FAILED)
        stream->context->sticky_error = error;
}

void drain_stream(CUstream stream) {
    uint64_t target = stream->num_submitted;
    while (stream->num_completed < target)
        pthread_cond_wait(&stream->has_progressed, &driver_lock);
}

CUresult synchronize_stream(CUstream stream) {
    drain_stream(stream);

    CUresult error = stream->error;
    stream->error = CUDA_SUCCESS;
    return error ? error : stream->context->sticky_error;
}

CUresult synchronize_context(CUcontext context) {
    CUresult first_error = CUDA_SUCCESS;
    for (CUstream stream = all_streams; stream; stream = stream->next) {
        CUresult error = stream->context == context ? synchronize_stream(stream) : CUDA_SUCCESS;
        first_error = first_error ? first_error : error;
    }
    return first_error;
}

EXPORT CUresult cuStreamCreate(CUstream *stream, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(stream && flags <= CU_STREAM_NON_BLOCKING, INVALID_VALUE);

    TRY(create_stream(stream));
    adjust_gauge("live_streams", 1);
    return CUDA_SUCCESS;
}

// Returns at once. Pending operations still run.
EXPORT CUresult cuStreamDestroy_v2(CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(!is_default_stream(stream) && !stream->is_destroyed, INVALID_HANDLE);

    destroy_stream(stream);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuStreamSynchronize(CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    TRY(resolve_stream(&stream));
    return synchronize_stream(stream);
}

EXPORT CUresult cuStreamQuery(CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    TRY(resolve_stream(&stream));

    bool is_idle = stream->num_completed == stream->num_submitted;
    return is_idle ? synchronize_stream(stream) : CUDA_ERROR_NOT_READY;
}

static void run_host_call(struct operation *operation, CUstream stream) {
    struct host_call *call = (struct host_call *)operation;
    pthread_mutex_lock(&driver_lock);
    CUresult status = stream->context->sticky_error;
    pthread_mutex_unlock(&driver_lock);

    if (call->callback)
        call->callback(stream, status, call->argument);
    else if (status == CUDA_SUCCESS)
        call->function(call->argument);
}

static CUresult submit_host_call(CUstream stream, struct host_call fields) {
    REQUIRE(fields.function || fields.callback, INVALID_VALUE);
    TRY(resolve_stream(&stream));

    struct host_call *call = malloc(sizeof *call);
    *call = fields;
    call->operation.run = run_host_call;
    submit(stream, &call->operation);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuLaunchHostFunc(CUstream stream, void (*function)(void *), void *argument) {
    ENTER(NEEDS_CONTEXT);
    return submit_host_call(stream, (struct host_call){.function = function, .argument = argument});
}

// UCX calls this from NIXL's progress thread, which has no current context.
EXPORT CUresult cuStreamAddCallback(CUstream stream, void (*callback)(CUstream, CUresult, void *),
                                    void *argument, unsigned flags) {
    ENTER(is_default_stream(stream) ? NEEDS_CONTEXT : NEEDS_INIT);
    REQUIRE(flags == 0, INVALID_VALUE);
    return submit_host_call(stream, (struct host_call){.callback = callback, .argument = argument});
}
