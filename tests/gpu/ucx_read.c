// Usage: ucx_read BYTES
//
// Reads the memory of a child process's GPU 0 into GPU 1 with one ucp_get_nbx, and checks every
// byte. It shares no code with Starling. ucx_perftest cannot do this job, because it needs the
// CUDA runtime.
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <ucp/api/ucp.h>
#include <unistd.h>

int cuInit(unsigned flags);
int cuDevicePrimaryCtxRetain(void **context, int device);
int cuCtxSetCurrent(void *context);
int cuCtxSynchronize(void);
int cuMemAlloc_v2(void **pointer, size_t size);
int cuMemcpyHtoD_v2(void *destination, const void *source, size_t size);
int cuMemcpyDtoH_v2(void *destination, const void *source, size_t size);

// The driver, UCX and memcmp all return 0 for success.
#define CHECK(call)                                             \
    do {                                                        \
        int status = (call);                                    \
        if (status != 0) {                                      \
            fprintf(stderr, "%s returned %d\n", #call, status); \
            exit(1);                                            \
        }                                                       \
    } while (0)

struct peer {
    ucp_context_h context;
    ucp_worker_h worker;
    void *buffer;
    ucp_mem_h registration;
};

struct offer {
    uint64_t buffer;
    char address[4096];
    char key[4096];
};

static struct peer start_peer(int device, size_t size) {
    struct peer peer;
    void *cuda_context;
    CHECK(cuInit(0));
    CHECK(cuDevicePrimaryCtxRetain(&cuda_context, device));
    CHECK(cuCtxSetCurrent(cuda_context));
    CHECK(cuMemAlloc_v2(&peer.buffer, size));

    ucp_params_t features = {.field_mask = UCP_PARAM_FIELD_FEATURES, .features = UCP_FEATURE_RMA};
    CHECK(ucp_init(&features, NULL, &peer.context));
    CHECK(ucp_worker_create(peer.context, &(ucp_worker_params_t){0}, &peer.worker));

    ucp_mem_map_params_t range = {
        .field_mask = UCP_MEM_MAP_PARAM_FIELD_ADDRESS | UCP_MEM_MAP_PARAM_FIELD_LENGTH,
        .address = peer.buffer,
        .length = size,
    };
    CHECK(ucp_mem_map(peer.context, &range, &peer.registration));
    return peer;
}

static _Noreturn void serve(int channel, const char *pattern, size_t size) {
    struct peer peer = start_peer(0, size);
    CHECK(cuMemcpyHtoD_v2(peer.buffer, pattern, size));
    CHECK(cuCtxSynchronize());

    struct offer offer = {.buffer = (uint64_t)peer.buffer};
    ucp_address_t *address;
    void *key;
    size_t address_size, key_size;
    CHECK(ucp_worker_get_address(peer.worker, &address, &address_size));
    CHECK(ucp_rkey_pack(peer.context, peer.registration, &key, &key_size));
    CHECK(address_size > sizeof offer.address || key_size > sizeof offer.key);
    memcpy(offer.address, address, address_size);
    memcpy(offer.key, key, key_size);
    CHECK(send(channel, &offer, sizeof offer, 0) != sizeof offer);

    for (;;)
        if (!ucp_worker_progress(peer.worker))
            usleep(100);
}

static ucs_status_t wait_for(ucp_worker_h worker, ucs_status_ptr_t request) {
    if (!UCS_PTR_IS_PTR(request))
        return UCS_PTR_STATUS(request);

    while (ucp_request_check_status(request) == UCS_INPROGRESS)
        if (!ucp_worker_progress(worker))
            usleep(100);
    return ucp_request_check_status(request);
}

static void read_and_compare(int channel, const char *pattern, size_t size) {
    struct peer peer = start_peer(1, size);
    struct offer offer;
    CHECK(recv(channel, &offer, sizeof offer, MSG_WAITALL) != sizeof offer);

    ucp_ep_h endpoint;
    ucp_rkey_h key;
    ucp_ep_params_t remote = {.field_mask = UCP_EP_PARAM_FIELD_REMOTE_ADDRESS,
                              .address = (ucp_address_t *)offer.address};
    CHECK(ucp_ep_create(peer.worker, &remote, &endpoint));
    CHECK(wait_for(peer.worker, ucp_ep_flush_nbx(endpoint, &(ucp_request_param_t){0})));
    CHECK(ucp_ep_rkey_unpack(endpoint, offer.key, &key));

    ucp_request_param_t local = {.op_attr_mask = UCP_OP_ATTR_FIELD_MEMH, .memh = peer.registration};
    CHECK(
        wait_for(peer.worker, ucp_get_nbx(endpoint, peer.buffer, size, offer.buffer, key, &local)));

    char *received = malloc(size);
    CHECK(cuMemcpyDtoH_v2(received, peer.buffer, size));
    CHECK(memcmp(received, pattern, size));
    printf("process %d read %zu correct bytes\n", getpid(), size);
}

// Executes this program again, because a forked child cannot use the driver.
static int spawn_server(char **argv) {
    int channel[2];
    CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, channel));
    if (fork() == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        dup2(channel[1], STDIN_FILENO);
        CHECK(execl(argv[0], argv[0], argv[1], "--serve", NULL));
    }

    close(channel[1]);
    return channel[0];
}

int main(int argc, char **argv) {
    CHECK(argc < 2);
    size_t size = strtoull(argv[1], NULL, 10);
    char *pattern = malloc(size);
    for (size_t index = 0; index < size; index++)
        pattern[index] = (index * 0x9e3779b97f4a7c15) >> 56;

    if (argc > 2)
        serve(STDIN_FILENO, pattern, size);
    read_and_compare(spawn_server(argv), pattern, size);
}
