// Reads the environment when the library is loaded. The README lists the variables.
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "emulator.h"

struct config config;

static uint64_t read_number(const char *name, uint64_t fallback) {
    const char *text = getenv(name);
    if (!text || !*text)
        return fallback;

    char *end;
    uint64_t value = strtoull(text, &end, 10);
    if (*end) {
        fprintf(stderr, "CUDA emulator: %s must be an integer, not %s\n", name, text);
        abort();
    }
    return value;
}

// FNV-1a.
static uint64_t hash_name(const char *name) {
    uint64_t hash = 0xcbf29ce484222325;
    for (; name && *name; name++)
        hash = (hash ^ (unsigned char)*name) * 0x100000001b3;
    return hash;
}

int find_ordinal(int physical_index) {
    for (int ordinal = 0; ordinal < config.num_visible; ordinal++)
        if (config.visible[ordinal] == physical_index)
            return ordinal;
    return -1;
}

// As in the real driver, the list ends at its first invalid entry.
static void select_visible_gpus(int num_gpus, const char *list) {
    if (!list) {
        for (int index = 0; index < num_gpus; index++)
            config.visible[config.num_visible++] = index;
        return;
    }

    for (char *end;; list = end + 1) {
        long index = strtol(list, &end, 10);
        if (end == list || index < 0 || index >= num_gpus || find_ordinal(index) >= 0)
            return;
        config.visible[config.num_visible++] = index;
        if (*end != ',')
            return;
    }
}

__attribute__((constructor)) static void configure(void) {
    uint64_t num_gpus = read_number("CUDA_EMULATOR_GPUS", 8);
    select_visible_gpus(num_gpus < MAX_GPUS ? num_gpus : MAX_GPUS, getenv("CUDA_VISIBLE_DEVICES"));

    config.driver_version = read_number("CUDA_EMULATOR_DRIVER_VERSION", 13000);
    config.machine = hash_name(getenv("CUDA_EMULATOR_MACHINE"));
    config.has_peer_access = read_number("CUDA_EMULATOR_PEER_ACCESS", 1);
    config.logs_rejections = read_number("CUDA_EMULATOR_LOG", 0);
    config.stream_latency_us = read_number("CUDA_EMULATOR_STREAM_LATENCY_US", 100);
    config.d2d_bytes_per_second = read_number("CUDA_EMULATOR_D2D_BYTES_PER_SECOND", 0);
    config.h2d_bytes_per_second = read_number("CUDA_EMULATOR_H2D_BYTES_PER_SECOND", 0);
    config.batch_limit = read_number("CUDA_EMULATOR_BATCH_LIMIT", UINT64_MAX);
    config.host_register_limit = read_number("CUDA_EMULATOR_HOST_REGISTER_LIMIT", 512ULL << 30);
    config.memory_bytes = read_number("CUDA_EMULATOR_MEMORY_BYTES", 80ULL << 30);
    config.context_bytes = read_number("CUDA_EMULATOR_CONTEXT_BYTES", 512ULL << 20);
    config.page_table_entry_bytes = read_number("CUDA_EMULATOR_PAGE_TABLE_ENTRY_BYTES", 8);

    const char *state_dir = getenv("CUDA_EMULATOR_STATE_DIR");
    config.state_dir = strdup(state_dir ? state_dir : "");
    open_state(config.state_dir, getenv("CUDA_EMULATOR_FAULTS"));
}
