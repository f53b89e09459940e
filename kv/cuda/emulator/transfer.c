// Validates, counts and runs copies.
#include "transfer.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#define NS_PER_SECOND 1000000000
// A call that copies more than this is "large".
#define MAX_SAMPLE_BYTES 4096

static const struct {
    const char *suffix;
    const char *calls;
    const char *bytes;
} NAMES[NUM_DIRECTIONS] = {
    [HOST_TO_HOST] = {"h2h", "h2h_calls", "h2h_bytes"},
    [DEVICE_TO_HOST] = {"d2h", "d2h_calls", "d2h_bytes"},
    [HOST_TO_DEVICE] = {"h2d", "h2d_calls", "h2d_bytes"},
    [DEVICE_TO_DEVICE] = {"d2d", "d2d_calls", "d2d_bytes"},
};

static CUresult resolve_operand(struct operand *operand, CUdeviceptr address, size_t size) {
    struct memory *memory = find_memory(address, size);
    if (!memory) {
        REQUIRE(size == 0 || (address != 0 && !is_device_address(address)), INVALID_VALUE);
        *operand = (struct operand){.bytes = (char *)address};
        return CUDA_SUCCESS;
    }

    size_t offset = address - memory->base;
    REQUIRE(offset < memory->size && size <= memory->size - offset, INVALID_VALUE);
    *operand = (struct operand){memory, memory->shadow + offset};
    return CUDA_SUCCESS;
}

static bool has_access(const struct memory *memory, int flags) {
    return !memory || memory->kind != MEMORY_MAPPED ||
           (memory->access[current_context()->device] & flags) == flags;
}

CUresult resolve_copy(struct copy *copy, CUdeviceptr destination, CUdeviceptr source, size_t size) {
    *copy = (struct copy){
        .size = size,
        .direction = is_device_address(source) | is_device_address(destination) << 1,
    };
    TRY(resolve_operand(&copy->destination, destination, size));
    TRY(resolve_operand(&copy->source, source, size));
    REQUIRE(has_access(copy->destination.memory, CU_MEM_ACCESS_FLAGS_PROT_READWRITE) &&
                has_access(copy->source.memory, CU_MEM_ACCESS_FLAGS_PROT_READ),
            INVALID_VALUE);
    return CUDA_SUCCESS;
}

bool uses_pageable_memory(const struct copy *copy) {
    return copy->size > 0 && (!copy->source.memory || !copy->destination.memory);
}

static bool reaches(CUcontext context, const struct memory *memory) {
    return context->device == memory->device || context->can_access[memory->device] ||
           memory->access[context->device];
}

// Without peer access, the real driver stages a copy between two GPUs in host memory.
static bool lacks_peer_access(const struct copy *copy, CUcontext context) {
    const struct memory *source = copy->source.memory;
    const struct memory *destination = copy->destination.memory;
    if (copy->direction != DEVICE_TO_DEVICE || copy->size == 0 ||
        source->device == destination->device)
        return false;

    return !reaches(context, source) || !reaches(context, destination);
}

static uint64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

static void sleep_until(uint64_t deadline_ns) {
    struct timespec deadline = {deadline_ns / NS_PER_SECOND, deadline_ns % NS_PER_SECOND};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &deadline, NULL) != 0)
        continue;
}

// Returns the earliest time at which the rate limit lets the transfer end, or 0.
static uint64_t reserve_link(const struct transfer *transfer, CUcontext context) {
    const uint64_t rates[NUM_DIRECTIONS] = {[HOST_TO_DEVICE] = config.h2d_bytes_per_second,
                                            [DEVICE_TO_DEVICE] = config.d2d_bytes_per_second};
    if (!rates[HOST_TO_DEVICE] && !rates[DEVICE_TO_DEVICE])
        return 0;

    double seconds = 0;
    for (size_t index = 0; index < transfer->num_copies; index++) {
        const struct copy *copy = &transfer->copies[index];
        if (rates[copy->direction])
            seconds += (double)copy->size / rates[copy->direction];
    }
    if (seconds == 0)
        return 0;

    uint64_t now = now_ns();
    uint64_t start = context->link_idle_at_ns > now ? context->link_idle_at_ns : now;
    context->link_idle_at_ns = start + (uint64_t)(seconds * NS_PER_SECOND);
    return context->link_idle_at_ns;
}

static bool is_released(const struct operand *operand) {
    return operand->memory && operand->memory->is_released;
}

static bool uses_released_memory(const struct transfer *transfer) {
    for (size_t index = 0; index < transfer->num_copies; index++) {
        const struct copy *copy = &transfer->copies[index];
        if (is_released(&copy->source) || is_released(&copy->destination))
            return true;
    }
    return false;
}

// Runs last to first, because the copies of a batch have no defined order.
static void move_bytes(const struct transfer *transfer) {
    for (size_t index = transfer->num_copies; index-- > 0;) {
        const struct copy *copy = &transfer->copies[index];
        if (copy->size == 0)
            continue;

        // A huge page for each small copy would make one batch zero gigabytes, and look stuck.
        if (copy->size >= HUGE_PAGE_BYTES / 4) {
            prefault_shadow(copy->source.memory, copy->source.bytes, copy->size);
            prefault_shadow(copy->destination.memory, copy->destination.bytes, copy->size);
        }
        memmove(copy->destination.bytes, copy->source.bytes, copy->size);
        if (transfer->is_corrupted)
            copy->destination.bytes[copy->size / 2] ^= 0x10;
    }
}

static void finish_transfer(struct transfer *transfer, CUstream stream) {
    if (uses_released_memory(transfer)) {
        fprintf(stderr, "CUDA emulator: memory was released before a copy had completed\n");
        count("uses_after_release", 1);
        transfer->error = CUDA_ERROR_ILLEGAL_ADDRESS;
    }
    if (transfer->error)
        fail_stream(stream, transfer->error);

    for (size_t index = 0; index < transfer->num_copies; index++) {
        struct copy *copy = &transfer->copies[index];
        if (copy->is_staged)
            free(copy->source.bytes);
        if (copy->source.memory)
            end_memory_access(copy->source.memory);
        if (copy->destination.memory)
            end_memory_access(copy->destination.memory);
    }
}

static void run_transfer(struct operation *operation, CUstream stream) {
    struct transfer *transfer = (struct transfer *)operation;

    pthread_mutex_lock(&driver_lock);
    wait_for_fault_removal(transfer->hang, transfer->hang_id);
    uint64_t deadline_ns = reserve_link(transfer, stream->context);
    bool is_skipped = transfer->is_dropped || transfer->error || stream->context->sticky_error ||
                      uses_released_memory(transfer);
    pthread_mutex_unlock(&driver_lock);

    // The bytes land last, so that a caller that does not wait for a slow copy sees none of them.
    if (deadline_ns)
        sleep_until(deadline_ns);
    if (!is_skipped)
        move_bytes(transfer);

    LOCK();
    finish_transfer(transfer, stream);
}

struct transfer *new_transfer(size_t num_copies) {
    struct transfer *transfer = calloc(1, sizeof *transfer + num_copies * sizeof(struct copy));
    transfer->operation.run = run_transfer;
    transfer->num_copies = num_copies;
    return transfer;
}

static bool is_large(const size_t bytes[NUM_DIRECTIONS]) {
    size_t total = 0;
    for (int direction = 0; direction < NUM_DIRECTIONS; direction++)
        total += bytes[direction];
    return total > MAX_SAMPLE_BYTES;
}

static struct fault *take_suffixed_fault(const char *name, const char *suffix) {
    char target[32];
    strcpy(stpcpy(stpcpy(target, name), "_"), suffix);
    return take_fault(target);
}

// Matches the targets `name`, `name_large`, and `name_DIRECTION` for each direction in the transfer.
static struct fault *take_copy_fault(const char *name, const size_t bytes[NUM_DIRECTIONS]) {
    struct fault *fault = take_fault(name);
    if (!fault && is_large(bytes))
        fault = take_suffixed_fault(name, "large");
    for (int direction = 0; direction < NUM_DIRECTIONS && !fault; direction++)
        if (bytes[direction] > 0)
            fault = take_suffixed_fault(name, NAMES[direction].suffix);
    return fault;
}

static void begin_copy(struct copy *copy, CUcontext context) {
    if (uses_pageable_memory(copy))
        count("pageable_bytes", copy->size);
    if (lacks_peer_access(copy, context))
        count("d2d_bytes_without_peer_access", copy->size);
    if (copy->direction == DEVICE_TO_DEVICE && copy->size > 0 &&
        copy->destination.memory->is_foreign)
        count("d2d_bytes_into_imports", copy->size);

    if (copy->is_staged) {
        char *staging = memcpy(malloc(copy->size), copy->source.bytes, copy->size);
        copy->source = (struct operand){.bytes = staging};
    }
    if (copy->source.memory)
        copy->source.memory->num_pending_copies++;
    if (copy->destination.memory)
        copy->destination.memory->num_pending_copies++;
}

void submit_transfer(CUstream stream, struct transfer *transfer) {
    size_t bytes[NUM_DIRECTIONS] = {0};
    for (size_t index = 0; index < transfer->num_copies; index++) {
        struct copy *copy = &transfer->copies[index];
        bytes[copy->direction] += copy->size;
        begin_copy(copy, stream->context);
    }

    for (int direction = 0; direction < NUM_DIRECTIONS; direction++) {
        if (bytes[direction] > 0) {
            count(NAMES[direction].calls, 1);
            count(NAMES[direction].bytes, bytes[direction]);
        }
    }
    if (is_large(bytes))
        count("large_calls", 1);
    if (take_copy_fault("mark", bytes))
        raise_gauge("marked_at_ns", now_ns());

    struct fault *failure = take_copy_fault("fail", bytes);
    transfer->error = failure ? failure->error : CUDA_SUCCESS;
    transfer->is_dropped = take_copy_fault("drop", bytes) != NULL;
    transfer->is_corrupted = take_copy_fault("corrupt", bytes) != NULL;
    transfer->hang = take_copy_fault("hang", bytes);
    transfer->hang_id = transfer->hang ? transfer->hang->id : 0;
    submit(stream, &transfer->operation);
}
