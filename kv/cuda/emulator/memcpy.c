// The copy functions, as specified in "API synchronization behavior" of the driver API manual.
//
// An asynchronous copy of pageable memory might be synchronous, so a caller can rely on neither
// behavior. Here the call waits for the stream's earlier work, and returns before the copy runs.
#include <stdio.h>
#include <stdlib.h>

#include "transfer.h"

// For cuMemcpyAsync, which infers the direction from the pointers.
#define ANY_DIRECTION NUM_DIRECTIONS

struct batch {
    const CUdeviceptr *destinations;
    const CUdeviceptr *sources;
    const size_t *sizes;
    size_t num_copies;
    const CUmemcpyAttributes *attributes;
    // The first copy to which each of `attributes` applies.
    const size_t *attribute_starts;
    size_t num_attributes;
};

enum mode { SYNCHRONOUS, ASYNCHRONOUS };

static CUresult copy_once(CUdeviceptr destination, CUdeviceptr source, size_t size, CUstream stream,
                          enum direction direction, enum mode mode) {
    struct copy copy;
    TRY(resolve_stream(&stream));
    TRY(resolve_copy(&copy, destination, source, size));
    REQUIRE(direction == ANY_DIRECTION || direction == copy.direction, INVALID_VALUE);

    if (uses_pageable_memory(&copy)) {
        drain_stream(stream);
        // Another thread may have released memory during the wait.
        TRY(resolve_stream(&stream));
        TRY(resolve_copy(&copy, destination, source, size));
    }

    // A synchronous copy from pageable memory returns once the source is staged.
    copy.is_staged = mode == SYNCHRONOUS && direction == HOST_TO_DEVICE && !copy.source.memory;
    struct transfer *transfer = new_transfer(1);
    transfer->copies[0] = copy;
    submit_transfer(stream, transfer);

    bool waits = copy.direction == HOST_TO_HOST || (mode == SYNCHRONOUS && !copy.is_staged);
    return waits ? synchronize_stream(stream) : CUDA_SUCCESS;
}

EXPORT CUresult cuMemcpyAsync(CUdeviceptr destination, CUdeviceptr source, size_t size,
                              CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    return copy_once(destination, source, size, stream, ANY_DIRECTION, ASYNCHRONOUS);
}

EXPORT CUresult cuMemcpyDtoDAsync_v2(CUdeviceptr destination, CUdeviceptr source, size_t size,
                                     CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    return copy_once(destination, source, size, stream, DEVICE_TO_DEVICE, ASYNCHRONOUS);
}

EXPORT CUresult cuMemcpyHtoDAsync_v2(CUdeviceptr destination, const void *source, size_t size,
                                     CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    return copy_once(destination, (CUdeviceptr)source, size, stream, HOST_TO_DEVICE, ASYNCHRONOUS);
}

EXPORT CUresult cuMemcpyDtoHAsync_v2(void *destination, CUdeviceptr source, size_t size,
                                     CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    return copy_once((CUdeviceptr)destination, source, size, stream, DEVICE_TO_HOST, ASYNCHRONOUS);
}

EXPORT CUresult cuMemcpyHtoD_v2(CUdeviceptr destination, const void *source, size_t size) {
    ENTER(NEEDS_CONTEXT);
    return copy_once(destination, (CUdeviceptr)source, size, NULL, HOST_TO_DEVICE, SYNCHRONOUS);
}

EXPORT CUresult cuMemcpyDtoH_v2(void *destination, CUdeviceptr source, size_t size) {
    ENTER(NEEDS_CONTEXT);
    return copy_once((CUdeviceptr)destination, source, size, NULL, DEVICE_TO_HOST, SYNCHRONOUS);
}

static CUresult check_attributes(const struct batch *batch) {
    const size_t *starts = batch->attribute_starts;
    REQUIRE(batch->attributes && starts && batch->num_attributes > 0, INVALID_VALUE);

    for (size_t index = 0; index < batch->num_attributes; index++) {
        int order = batch->attributes[index].srcAccessOrder;
        unsigned flags = batch->attributes[index].flags;
        REQUIRE(index == 0 ? starts[0] == 0 : starts[index] > starts[index - 1], INVALID_VALUE);
        REQUIRE(starts[index] < batch->num_copies, INVALID_VALUE);
        REQUIRE(order >= CU_MEMCPY_SRC_ACCESS_ORDER_STREAM &&
                    order <= CU_MEMCPY_SRC_ACCESS_ORDER_ANY,
                INVALID_VALUE);
        REQUIRE(flags <= CU_MEMCPY_FLAG_PREFER_OVERLAP_WITH_COMPUTE, INVALID_VALUE);
    }
    return CUDA_SUCCESS;
}

static CUresult resolve_batch(struct transfer *transfer, const struct batch *batch,
                              size_t *failed_index) {
    size_t attribute = 0;
    for (size_t index = 0; index < batch->num_copies; index++) {
        struct copy *copy = &transfer->copies[index];
        *failed_index = index;
        REQUIRE(batch->sizes[index] > 0, INVALID_VALUE);
        TRY(resolve_copy(copy, batch->destinations[index], batch->sources[index],
                         batch->sizes[index]));

        if (attribute + 1 < batch->num_attributes &&
            batch->attribute_starts[attribute + 1] == index)
            attribute++;
        int order = batch->attributes[attribute].srcAccessOrder;
        copy->is_staged = order == CU_MEMCPY_SRC_ACCESS_ORDER_DURING_API_CALL;
        if (!batch->attributes[attribute].flags)
            count("batch_entries_without_overlap", 1);
    }

    *failed_index = SIZE_MAX;
    return CUDA_SUCCESS;
}

static void check_batch_size(size_t num_entries) {
    raise_gauge("max_batch_entries", num_entries);
    if (num_entries > config.batch_limit) {
        fprintf(stderr, "CUDA emulator: crashing on a batch of %zu copies\n", num_entries);
        abort();
    }
}

static CUresult copy_batch(const struct batch *batch, size_t *failed_index, CUstream stream) {
    *failed_index = SIZE_MAX;
    REQUIRE(stream && stream != CU_STREAM_LEGACY, INVALID_VALUE);
    REQUIRE(batch->destinations && batch->sources && batch->sizes, INVALID_VALUE);
    TRY(check_attributes(batch));
    TRY(resolve_stream(&stream));

    check_batch_size(batch->num_copies);
    struct transfer *transfer = new_transfer(batch->num_copies);
    CUresult error = resolve_batch(transfer, batch, failed_index);
    if (error) {
        free(transfer);
        return error;
    }

    count("batch_entries", batch->num_copies);
    submit_transfer(stream, transfer);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuMemcpyBatchAsync(const CUdeviceptr *destinations, const CUdeviceptr *sources,
                                   const size_t *sizes, size_t num_copies,
                                   const CUmemcpyAttributes *attributes, const size_t *starts,
                                   size_t num_attributes, size_t *failed_index, CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(config.driver_version >= 12080, NOT_SUPPORTED);
    REQUIRE(failed_index, INVALID_VALUE);

    struct batch batch = {destinations, sources, sizes,         num_copies,
                          attributes,   starts,  num_attributes};
    return copy_batch(&batch, failed_index, stream);
}

EXPORT CUresult cuMemcpyBatchAsync_v2(const CUdeviceptr *destinations, const CUdeviceptr *sources,
                                      const size_t *sizes, size_t num_copies,
                                      const CUmemcpyAttributes *attributes, const size_t *starts,
                                      size_t num_attributes, CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(config.driver_version >= 13000, NOT_SUPPORTED);

    size_t failed_index;
    struct batch batch = {destinations, sources, sizes,         num_copies,
                          attributes,   starts,  num_attributes};
    return copy_batch(&batch, &failed_index, stream);
}

static size_t pitch_of(const CUmemcpy3DOperand *operand, size_t width) {
    return operand->rowLength ? operand->rowLength : width;
}

// The rows and the gaps between them must lie in one range of memory.
static CUresult check_rows(const CUmemcpy3DOperand *operand, size_t width, size_t height) {
    size_t pitch = pitch_of(operand, width);
    REQUIRE(operand->type == CU_MEMCPY_OPERAND_TYPE_POINTER, NOT_SUPPORTED);
    REQUIRE(pitch >= width && pitch <= MAX_PITCH, INVALID_VALUE);
    REQUIRE(operand->layerHeight == 0 || operand->layerHeight >= height, INVALID_VALUE);

    size_t span = pitch * (height - 1) + width;
    struct memory *memory = find_memory(operand->ptr, span);
    REQUIRE(!memory || is_mapped_range(operand->ptr, span) ||
                (operand->ptr >= memory->base && operand->ptr + span <= memory->base + memory->size),
            INVALID_VALUE);
    return CUDA_SUCCESS;
}

// Only copies of depth 1 between pointers, in stream order. Each row becomes a copy of the transfer.
EXPORT CUresult cuMemcpy3DBatchAsync_v2(size_t num_entries, const CUDA_MEMCPY3D_BATCH_OP *entries,
                                        uint64_t flags, CUstream stream) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(config.driver_version >= 13000, NOT_SUPPORTED);
    REQUIRE(num_entries > 0 && entries && flags == 0, INVALID_VALUE);
    REQUIRE(stream && stream != CU_STREAM_LEGACY, INVALID_VALUE);
    TRY(resolve_stream(&stream));
    check_batch_size(num_entries);

    size_t num_rows = 0;
    const CUDA_MEMCPY3D_BATCH_OP *end = entries + num_entries;
    for (const CUDA_MEMCPY3D_BATCH_OP *entry = entries; entry < end; entry++) {
        REQUIRE(entry->width > 0 && entry->height > 0 && entry->depth > 0, INVALID_VALUE);
        REQUIRE(entry->flags <= CU_MEMCPY_FLAG_PREFER_OVERLAP_WITH_COMPUTE, INVALID_VALUE);
        REQUIRE(entry->depth == 1 && entry->srcAccessOrder == CU_MEMCPY_SRC_ACCESS_ORDER_STREAM,
                NOT_SUPPORTED);
        TRY(check_rows(&entry->src, entry->width, entry->height));
        TRY(check_rows(&entry->dst, entry->width, entry->height));
        num_rows += entry->height;
        if (!entry->flags)
            count("batch_entries_without_overlap", 1);
    }

    struct transfer *transfer = new_transfer(num_rows);
    struct copy *copy = transfer->copies;
    CUresult error = CUDA_SUCCESS;
    for (const CUDA_MEMCPY3D_BATCH_OP *entry = entries; entry < end; entry++)
        for (size_t row = 0; row < entry->height && !error; row++)
            error = resolve_copy(copy++, entry->dst.ptr + row * pitch_of(&entry->dst, entry->width),
                                 entry->src.ptr + row * pitch_of(&entry->src, entry->width),
                                 entry->width);
    if (error) {
        free(transfer);
        return error;
    }

    count("batch_entries", num_entries);
    submit_transfer(stream, transfer);
    return CUDA_SUCCESS;
}
