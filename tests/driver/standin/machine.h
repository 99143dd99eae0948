/* The two GPUs, and the log that tests/driver/run.py describes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

enum { GPU_COUNT = 2, DRIVER_CUDA = 13000 };

/* They differ, so that an answer about the wrong one shows. */
static const struct gpu {
    const char *name, *uuid;
    size_t bytes;
    int major, processors, shared_bytes;
} GPUS[GPU_COUNT] = {
    {"NVIDIA H100 80GB HBM3", "aaaaaaaa-aaaa-aaaa-aaaa-aaaaaaaaaaaa", 80UL << 30, 9, 132, 232448},
    {"NVIDIA A100-SXM4-40GB", "bbbbbbbb-bbbb-bbbb-bbbb-bbbbbbbbbbbb", 40UL << 30, 8, 108, 166912},
};

/* Like the real libraries, NVML and the runtime load libcuda only when they need it. */
#define NAME(function) #function
#define DRIVER(function) ((__typeof__(&function))dlsym(dlopen("libcuda.so.1", RTLD_NOW), NAME(function)))

void standin_thread(void);
int standin_gpu(int device); /* the index in GPUS of a visible device, or -1 */

static inline int enabled(const char *variable) { return atoi(getenv(variable) ?: "0"); }

static inline void record(const char *event, int gpu) {
    int log = open(getenv("STANDIN_LOG") ?: "/dev/null", O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    flock(log, LOCK_EX);
    dprintf(log, "{\"event\": \"%s\", \"pid\": %d, \"rank\": %s, \"gpu\": %d}\n", event, getpid(),
            getenv("LOCAL_RANK") ?: "0", gpu);
    /* faulthandler's printer, which does not need the GIL. */
    void (*print_stack)(int, void *) = dlsym(RTLD_DEFAULT, "_Py_DumpTraceback");
    void *(*state)(void) = dlsym(RTLD_DEFAULT, "PyGILState_GetThisThreadState");
    if (enabled("STANDIN_STACKS") && print_stack && state()) print_stack(log, state());
    flock(log, LOCK_UN);
    close(log);
}
