// A transfer is the stream operation behind one copy call: a single copy or a batch.
#pragma once

#include "emulator.h"

// A bit mask, in which 1 is a source and 2 a destination on a device.
enum direction { HOST_TO_HOST, DEVICE_TO_HOST, HOST_TO_DEVICE, DEVICE_TO_DEVICE, NUM_DIRECTIONS };

struct operand {
    // NULL for pageable host memory.
    struct memory *memory;
    char *bytes;
};

struct copy {
    struct operand destination;
    struct operand source;
    size_t size;
    enum direction direction;
    // Whether to read the source before the call returns.
    bool is_staged;
};

struct transfer {
    struct operation operation;
    // Injected faults.
    CUresult error;
    bool is_dropped;
    bool is_corrupted;
    const struct fault *hang;
    int64_t hang_id;

    size_t num_copies;
    struct copy copies[];
};

// Checks that each operand is pageable, or lies within one allocation or host registration.
CUresult resolve_copy(struct copy *copy, CUdeviceptr destination, CUdeviceptr source, size_t size);
bool uses_pageable_memory(const struct copy *copy);

struct transfer *new_transfer(size_t num_copies);
// Counts the transfer, applies injected faults, and passes ownership to the stream.
void submit_transfer(CUstream stream, struct transfer *transfer);
