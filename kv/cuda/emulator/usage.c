// How much of each GPU's memory the processes of a machine use.
//
// Whatever takes GPU memory is a memfd that is named after its GPU. As on a real GPU, it counts once
// for as long as any process has it open, and a process that dies gives up its share.
#include <glob.h>
#include <inttypes.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#include "emulator.h"

#define MAX_FILES 4096

struct usage {
    uint64_t bytes;
    int num_files;
    ino_t inodes[MAX_FILES];
};

// Returns the physical GPU of the file that a link in /proc leads to, or -1.
static int read_gpu(const char *path) {
    char target[128] = "";
    uint64_t machine;
    int gpu;
    bool is_named = readlink(path, target, sizeof target - 1) > 0 &&
                    sscanf(target, "/memfd:cuda-emulator-gpu-%" SCNx64 "-%d", &machine, &gpu) == 2;
    return is_named && machine == config.machine ? gpu : -1;
}

CUdevice find_device_of(int fd) {
    char path[64];
    snprintf(path, sizeof path, "/proc/self/fd/%d", fd);
    return find_ordinal(read_gpu(path));
}

static void add_process(struct usage *usage, int pid, CUdevice device) {
    char pattern[64];
    snprintf(pattern, sizeof pattern, "/proc/%d/fd/*", pid);
    glob_t links;
    if (glob(pattern, GLOB_NOSORT, NULL, &links) != 0)
        return;

    for (char **link = links.gl_pathv; *link && usage->num_files < MAX_FILES; link++) {
        struct stat file;
        if (read_gpu(*link) != config.visible[device] || stat(*link, &file) != 0)
            continue;

        int index = 0;
        while (index < usage->num_files && usage->inodes[index] != file.st_ino)
            index++;
        if (index == usage->num_files) {
            usage->inodes[usage->num_files++] = file.st_ino;
            usage->bytes += file.st_size;
        }
    }
    globfree(&links);
}

size_t count_free_bytes(CUdevice device) {
    static struct usage usage;
    usage.bytes = usage.num_files = 0;
    add_process(&usage, getpid(), device);

    char pattern[PATH_MAX];
    snprintf(pattern, sizeof pattern, "%s/*.counters", config.state_dir);
    glob_t files;
    if (*config.state_dir && glob(pattern, GLOB_NOSORT, NULL, &files) == 0) {
        for (char **path = files.gl_pathv; *path; path++)
            if (atoi(strrchr(*path, '/') + 1) != getpid())
                add_process(&usage, atoi(strrchr(*path, '/') + 1), device);
        globfree(&files);
    }
    return usage.bytes < config.memory_bytes ? config.memory_bytes - usage.bytes : 0;
}

int take_gpu_memory(CUdevice device, size_t size) {
    if (size > count_free_bytes(device))
        return -1;

    char name[64];
    snprintf(name, sizeof name, "cuda-emulator-gpu-%" PRIx64 "-%d", config.machine,
             config.visible[device]);
    int fd = memfd_create(name, MFD_CLOEXEC);
    if (fd >= 0 && ftruncate(fd, size) != 0) {
        close(fd);
        return -1;
    }
    return fd;
}

EXPORT CUresult cuMemGetInfo_v2(size_t *available, size_t *total) {
    ENTER(NEEDS_CONTEXT);
    REQUIRE(available && total, INVALID_VALUE);

    *available = count_free_bytes(current_context()->device);
    *total = config.memory_bytes;
    return CUDA_SUCCESS;
}
