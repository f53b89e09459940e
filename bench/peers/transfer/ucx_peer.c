/* Raw UCX baseline for bench/transfer: one get per page, then one flush. Prints JSON lines.
 *
 *     cc -O2 ucx_peer.c -I$UCX/include -L$UCX/lib -lucp -lucs -o ucx_peer
 *     UCX_TLS=posix ./ucx_peer NAME pages=16384,2000,9 64k=65536,1,200 ...
 *
 * The child process is the target. It busy-polls its worker, which some UCX transports require. There are no checksums
 * and no failure handling, so the result is an upper bound. */
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <time.h>
#include <ucp/api/ucp.h>
#include <unistd.h>

enum { BUFFER_BYTES = 256 << 20, MAX_IN_FLIGHT = 64 };

struct peer_state {
    ucp_context_h context;
    ucp_worker_h worker;
    ucp_mem_h memh;
    char *memory;
};

static void check(int ok, const char *operation) {
    if (!ok) {
        fprintf(stderr, "%s failed\n", operation);
        exit(1);
    }
}

static void socket_io(int fd, void *bytes, size_t length, int is_write) {
    for (size_t i = 0; i < length;) {
        ssize_t transferred = is_write ? write(fd, (char *)bytes + i, length - i) : read(fd, (char *)bytes + i, length - i);
        check(transferred > 0, "socket I/O");
        i += transferred;
    }
}

static double now_ms(void) {
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * 1e3 + t.tv_nsec / 1e6;
}

static void init_peer_state(struct peer_state *state) {
    ucp_params_t params = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_RMA | UCP_FEATURE_AM};
    ucp_config_t *config;
    check(ucp_config_read(NULL, NULL, &config) == UCS_OK, "ucp_config_read");
    check(ucp_init(&params, config, &state->context) == UCS_OK, "ucp_init");
    ucp_config_release(config);
    ucp_worker_params_t worker = {.field_mask = UCP_WORKER_PARAM_FIELD_THREAD_MODE, .thread_mode = UCS_THREAD_MODE_SINGLE};
    check(ucp_worker_create(state->context, &worker, &state->worker) == UCS_OK, "ucp_worker_create");
    state->memory = mmap(NULL, BUFFER_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    check(state->memory != MAP_FAILED, "mmap");
    memset(state->memory, 7, BUFFER_BYTES);
    ucp_mem_map_params_t map = {.field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH,
                                .address = state->memory,
                                .length = BUFFER_BYTES};
    check(ucp_mem_map(state->context, &map, &state->memh) == UCS_OK, "ucp_mem_map");
}

static void send_blob(int fd, void *blob, size_t length) {
    uint64_t size = length;
    socket_io(fd, &size, sizeof size, 1);
    socket_io(fd, blob, length, 1);
}

static void *receive_blob(int fd) {
    uint64_t size;
    socket_io(fd, &size, sizeof size, 0);
    void *blob = malloc(size);
    socket_io(fd, blob, size, 0);
    return blob;
}

static void run_target(int fd, volatile int *stop) {
    struct peer_state state;
    init_peer_state(&state);
    ucp_address_t *address;
    size_t length;
    check(ucp_worker_get_address(state.worker, &address, &length) == UCS_OK, "ucp_worker_get_address");
    send_blob(fd, address, length);
    void *key;
    check(ucp_rkey_pack(state.context, state.memh, &key, &length) == UCS_OK, "ucp_rkey_pack");
    send_blob(fd, key, length);
    send_blob(fd, &state.memory, sizeof state.memory);
    while (!*stop) {
        ucp_worker_progress(state.worker);
    }
    exit(0);
}

static void wait_request(ucp_worker_h worker, void *request) {
    if (request == NULL) {
        return;
    }
    check(!UCS_PTR_IS_ERR(request), "UCX request");
    ucs_status_t status;
    while ((status = ucp_request_check_status(request)) == UCS_INPROGRESS) {
        ucp_worker_progress(worker);
    }
    check(status == UCS_OK, "UCX request");
    ucp_request_free(request);
}

/* Samples distinct page offsets with a partial Fisher-Yates shuffle. */
static void sample_offsets(size_t *out, size_t pages, size_t page_bytes) {
    size_t num_slots = BUFFER_BYTES / page_bytes;
    size_t *table = malloc(num_slots * sizeof *table);
    for (size_t i = 0; i < num_slots; i++) {
        table[i] = i;
    }
    for (size_t i = 0; i < pages; i++) {
        size_t other = i + (size_t)rand() % (num_slots - i);
        size_t swapped = table[i];
        table[i] = table[other];
        table[other] = swapped;
        out[i] = table[i] * page_bytes;
    }
    free(table);
}

static double time_transfer(struct peer_state *state, ucp_ep_h ep, ucp_rkey_h key, uint64_t base, size_t page_bytes, size_t pages) {
    size_t *local_offsets = malloc(pages * sizeof *local_offsets);
    size_t *remote_offsets = malloc(pages * sizeof *remote_offsets);
    sample_offsets(local_offsets, pages, page_bytes);
    sample_offsets(remote_offsets, pages, page_bytes);
    ucp_request_param_t param = {.op_attr_mask = UCP_OP_ATTR_FIELD_MEMH, .memh = state->memh};
    ucp_request_param_t flush_param = {.op_attr_mask = 0};
    void *in_flight[MAX_IN_FLIGHT] = {0};
    double start = now_ms();
    for (size_t i = 0; i < pages; i++) {
        wait_request(state->worker, in_flight[i % MAX_IN_FLIGHT]);
        char *local = state->memory + local_offsets[i];
        in_flight[i % MAX_IN_FLIGHT] = ucp_get_nbx(ep, local, page_bytes, base + remote_offsets[i], key, &param);
    }
    for (size_t i = 0; i < MAX_IN_FLIGHT; i++) {
        wait_request(state->worker, in_flight[i]);
    }
    wait_request(state->worker, ucp_ep_flush_nbx(ep, &flush_param));
    double elapsed = now_ms() - start;
    free(local_offsets);
    free(remote_offsets);
    return elapsed;
}

int main(int argc, char **argv) {
    check(argc > 2, "usage: ucx_peer NAME LABEL=PAGE,PAGES,REPEATS ...");
    int pair[2];
    check(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0, "socketpair");
    volatile int *stop = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    pid_t child = fork();
    if (child == 0) {
        close(pair[0]);
        run_target(pair[1], stop);
    }
    close(pair[1]);
    struct peer_state state;
    init_peer_state(&state);
    ucp_ep_params_t peer = {.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS, .address = receive_blob(pair[0])};
    ucp_ep_h ep;
    check(ucp_ep_create(state.worker, &peer, &ep) == UCS_OK, "ucp_ep_create");
    ucp_rkey_h key;
    check(ucp_ep_rkey_unpack(ep, receive_blob(pair[0]), &key) == UCS_OK, "ucp_ep_rkey_unpack");
    uint64_t base = *(uint64_t *)receive_blob(pair[0]);
    for (int i = 2; i < argc; i++) {
        char label[32];
        size_t page_bytes, pages, repeats;
        check(sscanf(argv[i], "%31[^=]=%zu,%zu,%zu", label, &page_bytes, &pages, &repeats) == 4, "parsing the workload");
        time_transfer(&state, ep, key, base, page_bytes, pages);
        printf("{\"transport\": \"%s\", \"direction\": \"pull\", \"load\": \"%s\", \"bytes\": %zu, \"ms\": [", argv[1], label,
               page_bytes * pages);
        for (size_t run = 0; run < repeats; run++) {
            printf("%s%f", run ? ", " : "", time_transfer(&state, ep, key, base, page_bytes, pages));
        }
        printf("]}\n");
        fflush(stdout);
    }
    *stop = 1;
    waitpid(child, NULL, 0);
    _exit(0);
}
