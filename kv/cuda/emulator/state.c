// Counters and injected faults, in files that a test maps too. The README gives their formats.
#include <fcntl.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

#include "emulator.h"

#define MAX_COUNTERS 8192
#define MAX_FAULTS 16
// More than the number of distinct names that `count` receives.
#define CACHE_SLOTS 251

struct counter {
    _Atomic int64_t value;
    char name[120];
};

struct cached_counter {
    const char *name;
    struct counter *total;
    struct counter *of_thread;
};

static struct counter *counters;
static int num_counters;
static struct fault *faults;

static _Noreturn void die(const char *problem, const char *subject) {
    fprintf(stderr, "CUDA emulator: %s: %s\n", problem, subject);
    abort();
}

static void *map_state_file(const char *directory, const char *extension, size_t size) {
    if (!directory || !*directory)
        return calloc(1, size);

    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d.%s", directory, getpid(), extension);
    int fd = open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0600);
    if (fd < 0 || ftruncate(fd, size) != 0)
        die("cannot create", path);

    void *mapping = mmap(NULL, size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (mapping == MAP_FAILED)
        die("cannot map", path);
    close(fd);
    return mapping;
}

// Parses TARGET[:ERROR[:AFTER[:TIMES]]],...
static void parse_faults(const char *list) {
    for (int index = 0; list && *list; index++) {
        if (index == MAX_FAULTS)
            die("too many faults", list);

        struct fault *fault = &faults[index];
        *fault = (struct fault){.id = index + 1, .error = CUDA_ERROR_UNKNOWN, .times = -1};
        if (sscanf(list, "%95[^:,]:%" SCNd64 ":%" SCNd64 ":%" SCNd64, fault->target, &fault->error,
                   &fault->after, &fault->times) < 1)
            die("invalid fault", list);

        const char *comma = strchr(list, ',');
        list = comma ? comma + 1 : NULL;
    }
}

void open_state(const char *directory, const char *initial_faults) {
    faults = map_state_file(directory, "faults", MAX_FAULTS * sizeof *faults);
    parse_faults(initial_faults);
    counters = map_state_file(directory, "counters", MAX_COUNTERS * sizeof *counters);
}

static struct counter *find_counter(const char *name) {
    for (int index = 0; index < num_counters; index++)
        if (strcmp(counters[index].name, name) == 0)
            return &counters[index];

    if (num_counters == MAX_COUNTERS)
        die("too many counters", name);

    // A reader stops at an empty name, so the first character is written last.
    struct counter *counter = &counters[num_counters++];
    snprintf(counter->name + 1, sizeof counter->name - 1, "%s", name + 1);
    atomic_thread_fence(memory_order_release);
    counter->name[0] = name[0];
    return counter;
}

static struct counter *find_thread_counter(const char *name) {
    char thread[16] = "";
    prctl(PR_GET_NAME, thread);

    char qualified[sizeof counters->name];
    snprintf(qualified, sizeof qualified, "%s@%s", name, thread);
    return find_counter(qualified);
}

void count(const char *name, int64_t amount) {
    // A hash table keyed by the name's address keeps string comparisons out of timed calls.
    static _Thread_local struct cached_counter cache[CACHE_SLOTS];
    size_t slot = (uintptr_t)name % CACHE_SLOTS;
    while (cache[slot].name && cache[slot].name != name)
        slot = (slot + 1) % CACHE_SLOTS;
    if (!cache[slot].name)
        cache[slot] = (struct cached_counter){name, find_counter(name), find_thread_counter(name)};

    cache[slot].total->value += amount;
    cache[slot].of_thread->value += amount;
}

void adjust_gauge(const char *name, int64_t amount) {
    find_counter(name)->value += amount;
}

void raise_gauge(const char *name, int64_t value) {
    struct counter *gauge = find_counter(name);
    if (gauge->value < value)
        gauge->value = value;
}

struct fault *take_fault(const char *target) {
    for (struct fault *fault = faults; fault < faults + MAX_FAULTS; fault++) {
        if (fault->id == 0 || fault->times == 0 || strcmp(fault->target, target) != 0)
            continue;
        if (fault->after > 0) {
            fault->after--;
            continue;
        }

        if (fault->times > 0)
            fault->times--;
        count("injected_faults", 1);
        return fault;
    }
    return NULL;
}
