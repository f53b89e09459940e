// Events. A query or a wait refers to the most recent record by any process.
//
// An event's structure is never freed, so that the use of a destroyed handle is detected.
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#include "emulator.h"

#define POLL_INTERVAL_US 50

// Completes or awaits one record of an event.
struct event_operation {
    struct operation operation;
    CUevent event;
    uint64_t record;
};

static const char *gauge_of(CUevent event) {
    return event->is_imported ? "live_ipc_events" : "live_events";
}

CUresult create_event(CUevent *created, int fd, bool is_imported) {
    size_t size = sizeof(struct event_state);
    void *state =
        fd < 0 ? calloc(1, size) : mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    REQUIRE(state != MAP_FAILED, MAP_FAILED);

    CUevent event = malloc(sizeof *event);
    *event = (struct event){.context = current_context(),
                            .context_id = current_context()->id,
                            .state = state,
                            .fd = fd,
                            .is_imported = is_imported,
                            .num_references = 1};
    adjust_gauge(gauge_of(event), 1);
    *created = event;
    return CUDA_SUCCESS;
}

CUresult check_event(CUevent event) {
    REQUIRE(event && !event->is_destroyed, INVALID_HANDLE);
    REQUIRE(event->context_id == event->context->id, CONTEXT_IS_DESTROYED);
    return CUDA_SUCCESS;
}

static void drop_reference(CUevent event) {
    if (--event->num_references > 0)
        return;

    if (event->fd < 0) {
        free(event->state);
    } else {
        munmap(event->state, sizeof *event->state);
        close(event->fd);
    }
}

// The caller must not hold the lock. Polls, because another process may complete the record.
static void wait_for_record(CUevent event, uint64_t record) {
    while (event->state->last_completed < record)
        usleep(POLL_INTERVAL_US);
}

static void run_record(struct operation *operation, CUstream stream) {
    struct event_operation *self = (struct event_operation *)operation;
    struct event_state *state = self->event->state;

    LOCK();
    // Records on different streams can complete out of order.
    if (state->last_completed < self->record) {
        state->error = stream->error;
        state->last_completed = self->record;
    }
    drop_reference(self->event);
}

static void run_wait(struct operation *operation, CUstream stream) {
    (void)stream;
    struct event_operation *self = (struct event_operation *)operation;
    wait_for_record(self->event, self->record);

    LOCK();
    drop_reference(self->event);
}

static void submit_event_operation(CUstream stream, void (*run)(struct operation *, CUstream),
                                   CUevent event, uint64_t record) {
    struct event_operation *self = malloc(sizeof *self);
    *self = (struct event_operation){.operation.run = run, .event = event, .record = record};
    event->num_references++;
    submit(stream, &self->operation);
}

EXPORT CUresult cuEventCreate(CUevent *event, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(event && flags <= 7, INVALID_VALUE);
    if (!(flags & CU_EVENT_INTERPROCESS))
        return create_event(event, -1, false);

    REQUIRE(flags & CU_EVENT_DISABLE_TIMING, INVALID_VALUE);
    int fd = memfd_create("cuda-emulator-event", MFD_CLOEXEC);
    REQUIRE(fd >= 0 && ftruncate(fd, sizeof(struct event_state)) == 0, OUT_OF_MEMORY);
    return create_event(event, fd, false);
}

EXPORT CUresult cuEventDestroy_v2(CUevent event) {
    ENTER(NEEDS_CONTEXT);
    TRY(check_event(event));

    event->is_destroyed = true;
    adjust_gauge(gauge_of(event), -1);
    drop_reference(event);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventRecord(CUevent event, CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    TRY(check_event(event));
    TRY(resolve_stream(&stream));
    REQUIRE(event->context == stream->context, INVALID_HANDLE);

    submit_event_operation(stream, run_record, event, ++event->state->last_recorded);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuEventQuery(CUevent event) {
    ENTER(NEEDS_INIT);
    TRY(check_event(event));
    TRY(event->context->sticky_error);

    uint64_t record = event->state->last_recorded;
    return event->state->last_completed < record ? CUDA_ERROR_NOT_READY : event->state->error;
}

EXPORT CUresult cuEventSynchronize(CUevent event) {
    ENTER(NEEDS_CONTEXT);
    TRY(check_event(event));

    event->num_references++;
    uint64_t record = event->state->last_recorded;
    pthread_mutex_unlock(&driver_lock);
    wait_for_record(event, record);
    pthread_mutex_lock(&driver_lock);

    CUresult error = event->state->error;
    drop_reference(event);
    return error;
}

EXPORT CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned flags) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(flags == 0, INVALID_VALUE);
    TRY(check_event(event));
    TRY(resolve_stream(&stream));

    submit_event_operation(stream, run_wait, event, event->state->last_recorded);
    return CUDA_SUCCESS;
}
