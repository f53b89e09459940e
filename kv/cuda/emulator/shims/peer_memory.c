// Stands in for the nvidia-peermem kernel module when it is preloaded.
//
// A verbs registration of device memory pins the shadow instead, with the device address as its
// I/O virtual address. The network card then reaches the bytes without any driver copy.
#include <dlfcn.h>
#include <stddef.h>
#include <stdint.h>

typedef void *find_shadow_fn(uint64_t pointer, size_t size);
typedef void *register_fn(void *domain, void *address, size_t size, uint64_t iova, unsigned access);

// RTLD_NEXT would miss a library that was loaded with RTLD_LOCAL.
static void *find_loaded_symbol(const char *library, const char *name) {
    void *handle = dlopen(library, RTLD_LAZY | RTLD_NOLOAD);
    return handle ? dlsym(handle, name) : NULL;
}

void *ibv_reg_mr_iova2(void *domain, void *address, size_t size, uint64_t iova, unsigned access) {
    find_shadow_fn *find_shadow = find_loaded_symbol("libcuda.so.1", "cuda_emulator_shadow");
    register_fn *register_memory = find_loaded_symbol("libibverbs.so.1", "ibv_reg_mr_iova2");

    void *shadow = find_shadow ? find_shadow((uint64_t)address, size) : NULL;
    return register_memory(domain, shadow ? shadow : address, size, iova, access);
}

void *ibv_reg_mr(void *domain, void *address, size_t size, int access) {
    return ibv_reg_mr_iova2(domain, address, size, (uint64_t)address, access);
}
