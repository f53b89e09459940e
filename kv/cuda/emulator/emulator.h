// Declarations that the emulator's files share. One lock guards all mutable state, and the
// functions declared here expect the caller to hold it unless their comment says otherwise.
#pragma once

#include <pthread.h>
#include <stdatomic.h>
#include <stdbool.h>

#include "driver_api.h"

#define EXPORT __attribute__((visibility("default")))
#define MAX_GPUS 16
#define MAX_PITCH INT32_MAX

// entry.c

enum precondition { NEEDS_NOTHING, NEEDS_INIT, NEEDS_CONTEXT };

extern pthread_mutex_t driver_lock;
extern bool is_initialized;
extern _Thread_local bool is_stream_thread;

pthread_mutex_t *lock_driver(void);
void unlock_driver(pthread_mutex_t **lock);
CUresult begin_call(const char *function, enum precondition precondition);
CUresult reject_call(const char *function, const char *condition, CUresult error);

// Holds the lock until the end of the scope.
#define LOCK() __attribute__((cleanup(unlock_driver))) pthread_mutex_t *guard = lock_driver()

#define TRY(expression)                 \
    do {                                \
        CUresult result = (expression); \
        if (result != CUDA_SUCCESS)     \
            return result;              \
    } while (0)

#define REQUIRE(condition, error) \
    TRY((condition) ? CUDA_SUCCESS : reject_call(__func__, #condition, CUDA_ERROR_##error))

// Starts every driver function: takes the lock, counts the call and applies injected errors.
#define ENTER(precondition) \
    LOCK();                 \
    TRY(begin_call(__func__, precondition))

// config.c

struct config {
    int num_visible;
    // The physical index of each visible GPU, by ordinal.
    int visible[MAX_GPUS];
    int driver_version;
    // A hash of the machine's name.
    uint64_t machine;
    bool has_peer_access;
    bool logs_rejections;
    uint64_t stream_latency_us;
    // Zero means unlimited.
    uint64_t d2d_bytes_per_second;
    uint64_t h2d_bytes_per_second;
    uint64_t batch_limit;
    uint64_t host_register_limit;
    uint64_t memory_bytes;
    uint64_t context_bytes;
    uint64_t page_table_entry_bytes;
    // Empty if there is none.
    const char *state_dir;
};

extern struct config config;

// Returns the ordinal of a physical GPU, or -1 if the GPU is not visible.
int find_ordinal(int physical_index);

// state.c

// A record of PID.faults. Another process may write it at any time.
struct fault {
    // Zero while the record is unused. Written last.
    _Atomic int64_t id;
    int64_t error;
    // The number of matches to let pass first.
    int64_t after;
    // The number of matches to fail after that. Negative means unlimited.
    int64_t times;
    char target[96];
};

void open_state(const char *directory, const char *faults);
// Adds to a counter and to the calling thread's share of it. `name` must be a static string.
void count(const char *name, int64_t amount);
void adjust_gauge(const char *name, int64_t amount);
// Sets a gauge to `value` if that is higher.
void raise_gauge(const char *name, int64_t value);
// Returns the fault to apply to this occurrence of `target`, if any.
struct fault *take_fault(const char *target);

// context.c

// A GPU's primary context.
struct context {
    CUdevice device;
    int num_references;
    // Changes when the context is reset, which invalidates its events.
    uint64_t id;
    unsigned flags;
    bool can_access[MAX_GPUS];
    CUresult sticky_error;
    CUstream default_stream;
    // When the rate limits allow the next copy to start.
    uint64_t link_idle_at_ns;
    // The GPU memory that the context itself takes.
    int memory_fd;
};

CUcontext current_context(void);
bool has_context(CUdevice device);

// usage.c

size_t count_free_bytes(CUdevice device);
// Returns a memfd that counts as GPU memory until it is closed, or -1 if too little is free.
int take_gpu_memory(CUdevice device, size_t size);
// Returns the visible GPU of such a memfd, or -1.
CUdevice find_device_of(int fd);

// virtual_memory.c

// Returns whether the range lies in one reservation, and is mapped without a gap.
bool is_mapped_range(CUdeviceptr address, size_t size);

// memory.c

enum memory_kind {
    MEMORY_ALLOCATED,
    MEMORY_POOLED,
    MEMORY_IMPORTED,
    MEMORY_REGISTERED,
    // By cuMemMap. It belongs to no context.
    MEMORY_MAPPED,
};

struct memory {
    struct memory *next;
    enum memory_kind kind;
    CUdeviceptr base;
    size_t size;
    // Where the CPU can access the bytes. Equal to `base` for registered host memory.
    char *shadow;
    int fd;
    uint64_t inode;
    uint64_t buffer_id;
    CUcontext context;
    // The GPU that holds the bytes. For imported memory it can differ from the context's.
    CUdevice device;
    // Whether another process has allocated the bytes.
    bool is_foreign;
    // Of a mapping: what cuMemSetAccess has granted to each GPU.
    int access[MAX_GPUS];
    // Of a host registration: the memory that its page tables take on each GPU, or -1.
    int page_table_fds[MAX_GPUS];
    int num_opens;
    int num_pending_copies;
    bool is_released;
    // One for each whole huge page.
    _Atomic bool is_prefaulted[];
};

bool reserve_device_addresses(void);
bool is_device_address(CUdeviceptr address);
// Returns the start of an unused range, or 0.
CUdeviceptr take_device_addresses(size_t size);
struct memory *add_memory(struct memory fields);
// Returns memory that overlaps the range, or NULL.
struct memory *find_memory(CUdeviceptr address, size_t size);
struct memory *find_import(uint64_t inode);
// Maps a memfd as device memory of the current context and takes ownership of `fd`.
struct memory *map_device_memory(enum memory_kind kind, int fd, CUdevice device);
void release_memory(struct memory *memory);
void release_context_memory(CUcontext context);
void end_memory_access(struct memory *memory);

// shadow.c

#define HUGE_PAGE_BYTES (2ULL << 20)

static inline uint64_t align_up(uint64_t value) {
    return (value + HUGE_PAGE_BYTES - 1) & ~(HUGE_PAGE_BYTES - 1);
}

// Returns an inaccessible range that starts at a huge page, or NULL.
char *reserve_shadow(size_t size);
char *map_shadow(int fd, size_t size);
void unmap_shadow(char *shadow, size_t size);
// Needs no lock. Ignores host memory.
void prefault_shadow(struct memory *memory, const char *bytes, size_t size);

// stream.c

// Work on a stream. Embedded as the first member of a heap allocation, which the stream frees.
struct operation {
    struct operation *next;
    // Called on the stream's thread, without the lock.
    void (*run)(struct operation *operation, CUstream stream);
};

struct stream {
    struct stream *next;
    CUcontext context;
    bool is_destroyed;
    struct operation *head;
    struct operation *tail;
    uint64_t num_submitted;
    uint64_t num_completed;
    pthread_cond_t has_work;
    pthread_cond_t has_progressed;
    // An asynchronous error that no synchronization has reported yet.
    CUresult error;
};

// Validates a handle, and replaces the null stream with the current context's default stream.
CUresult resolve_stream(CUstream *stream);
void submit(CUstream stream, struct operation *operation);
void fail_stream(CUstream stream, CUresult error);
// These four release the lock while they wait.
void wait_for_fault_removal(const struct fault *fault, int64_t id);
void drain_stream(CUstream stream);
CUresult synchronize_stream(CUstream stream);
CUresult synchronize_context(CUcontext context);
void destroy_context_streams(CUcontext context);

// event.c

// The part of an event that processes share. Records are numbered from 1.
struct event_state {
    _Atomic uint64_t last_recorded;
    _Atomic uint64_t last_completed;
    _Atomic CUresult error;
};

struct event {
    CUcontext context;
    uint64_t context_id;
    struct event_state *state;
    // The memfd of an interprocess event, or -1.
    int fd;
    bool is_imported;
    bool is_destroyed;
    // One for the handle, and one for each pending operation.
    int num_references;
};

// Creates an event in the current context and takes ownership of `fd`, which may be -1.
CUresult create_event(CUevent *event, int fd, bool is_imported);
CUresult check_event(CUevent event);
