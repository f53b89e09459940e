// The CPU's view of device memory.
//
// Faulting in 4 KiB pages takes several times as long as copying them, and would dominate every
// measurement. A shadow therefore gets a huge page wherever a kernel or a large copy first uses it.
#include <sys/mman.h>

#include "emulator.h"

// Since Linux 6.1. Unlike MADV_HUGEPAGE, it works whatever `shmem_enabled` is.
#ifndef MADV_COLLAPSE
#define MADV_COLLAPSE 25
#endif

char *reserve_shadow(size_t size) {
    size_t padded = align_up(size) + HUGE_PAGE_BYTES;
    char *start = mmap(NULL, padded, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (start == MAP_FAILED)
        return NULL;

    char *shadow = (char *)align_up((uintptr_t)start);
    char *end = shadow + align_up(size);
    munmap(start, shadow - start);
    munmap(end, start + padded - end);
    return shadow;
}

char *map_shadow(int fd, size_t size) {
    char *shadow = reserve_shadow(size);
    if (!shadow)
        return NULL;

    if (mmap(shadow, size, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0) == MAP_FAILED) {
        unmap_shadow(shadow, size);
        return NULL;
    }
    return shadow;
}

void unmap_shadow(char *shadow, size_t size) {
    munmap(shadow, align_up(size));
}

void prefault_shadow(struct memory *memory, const char *bytes, size_t size) {
    if (!memory || memory->kind == MEMORY_REGISTERED)
        return;

    size_t offset = bytes - memory->shadow;
    for (size_t page = offset / HUGE_PAGE_BYTES; page * HUGE_PAGE_BYTES < offset + size; page++) {
        if (page == memory->size / HUGE_PAGE_BYTES || memory->is_prefaulted[page])
            continue;

        // The kernel collapses only a range that has a page. After a failure, small pages remain.
        char *start = memory->shadow + page * HUGE_PAGE_BYTES;
        memory->is_prefaulted[page] = true;
        (void)*(volatile char *)start;
        madvise(start, HUGE_PAGE_BYTES, MADV_COLLAPSE);
    }
}

// The functions below are for code that stands in for a kernel or a network card.

// Returns the shadow of a range of device memory, or NULL.
EXPORT void *cuda_emulator_shadow(CUdeviceptr pointer, size_t size) {
    LOCK();
    struct memory *memory = find_memory(pointer, 1);
    if (!memory || memory->kind == MEMORY_REGISTERED)
        return NULL;

    size_t offset = pointer - memory->base;
    bool is_within = size <= memory->size - offset || is_mapped_range(pointer, size);
    return is_within ? memory->shadow + offset : NULL;
}

// Speeds up the first use of a range's shadow. The range must lie in one allocation or mapping,
// which the caller must keep.
EXPORT void cuda_emulator_prefault(CUdeviceptr pointer, size_t size) {
    char *bytes = cuda_emulator_shadow(pointer, size);
    pthread_mutex_lock(&driver_lock);
    struct memory *memory = find_memory(pointer, 1);
    pthread_mutex_unlock(&driver_lock);

    if (bytes)
        prefault_shadow(memory, bytes, size);
}
