/* libcuda.so.1. It answers queries and computes nothing; the build adds the other functions as "not supported".
 * As in the real driver, cuInit reads CUDA_VISIBLE_DEVICES once, starts a thread, and is refused in later forks. */
#include "machine.h"
#include <cuda.h>

static pid_t owner;
static int visible;
static struct CUctx_st { int gpu, active; } devices[GPU_COUNT];
static __thread CUcontext current;

static void *idle(void *unused) {
    while (pause()) {}
    return unused;
}

void standin_thread(void) {
    static pid_t running_in;
    pthread_t thread;
    if (running_in != getpid() && !pthread_create(&thread, NULL, idle, NULL))
        pthread_setname_np(thread, "cuda00001400006");
    running_in = getpid();
}

int standin_gpu(int device) { return 0 <= device && device < visible ? devices[device].gpu : -1; }

/* An index, or the start of a UUID after "GPU-" or "MIG-". A MIG device is a whole GPU here. */
static int gpu_named(const char *name) {
    int by_uuid = !strncmp(name, "GPU-", 4) || !strncmp(name, "MIG-", 4);
    for (int gpu = 0; gpu < GPU_COUNT; gpu++)
        if (by_uuid ? !strncmp(name + 4, GPUS[gpu].uuid, strlen(name + 4)) : name[0] == '0' + gpu && !name[1])
            return gpu;
    return -1;
}

static CUresult usable(CUdevice device) {
    if (owner != getpid() || !visible) return CUDA_ERROR_NOT_INITIALIZED;
    return standin_gpu(device) < 0 ? CUDA_ERROR_INVALID_DEVICE : CUDA_SUCCESS;
}

#define ANSWER(device, ...) { return usable(device) ?: (__VA_ARGS__, CUDA_SUCCESS); }

CUresult cuInit(unsigned flags) {
    if (!owner) {
        owner = getpid();
        record("cuInit", -1);
        standin_thread();
        char *names = strdupa(getenv("CUDA_VISIBLE_DEVICES") ?: "0,1");
        while (names && visible < GPU_COUNT && (devices[visible].gpu = gpu_named(strsep(&names, ","))) >= 0)
            visible++;
    }
    if (owner != getpid()) {
        record("refused", -1);
        return CUDA_ERROR_NOT_INITIALIZED;
    }
    return visible ? CUDA_SUCCESS : CUDA_ERROR_NO_DEVICE;
}

static int attribute(const struct gpu *gpu, CUdevice_attribute which) {
    switch (which) {
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR: return gpu->major;
    case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT: return gpu->processors;
    case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN: return gpu->shared_bytes;
    case CU_DEVICE_ATTRIBUTE_WARP_SIZE: return 32;
    default: return 0;
    }
}

static CUcontext activate(CUcontext context) {
    if (!context->active) record("context", context->gpu);
    context->active = 1;
    return context;
}

CUresult cuDeviceGetCount(int *count) ANSWER(0, *count = visible)
CUresult cuDeviceGet(CUdevice *device, int index) ANSWER(index, *device = index)
CUresult cuDeviceGetName(char *name, int size, CUdevice device)
    ANSWER(device, snprintf(name, size, "%s", GPUS[devices[device].gpu].name))
CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute which, CUdevice device)
    ANSWER(device, *value = attribute(&GPUS[devices[device].gpu], which))
CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device)
    ANSWER(device, *context = activate(&devices[device]))
CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned *flags, int *active)
    ANSWER(device, *flags = 0, *active = devices[device].active)
CUresult cuCtxGetCurrent(CUcontext *context) ANSWER(0, *context = current)
CUresult cuCtxSetCurrent(CUcontext context) ANSWER(0, current = context)
CUresult cuCtxGetDevice(CUdevice *device) ANSWER(0, *device = current ? current - devices : 0)

CUresult cuDriverGetVersion(int *version) { return *version = DRIVER_CUDA, CUDA_SUCCESS; }
CUresult cuGetErrorString(CUresult code, const char **text) { return *text = "stand-in driver", CUDA_SUCCESS; }

/* The real runtime needs these undocumented tables to start the driver, so asking counts as a start. */
CUresult cuGetExportTable(const void **table, const CUuuid *id) { return cuInit(0) ?: CUDA_ERROR_NOT_SUPPORTED; }

CUresult cuGetProcAddress(const char *name, void **function, int version, cuuint64_t flags,
                          CUdriverProcAddressQueryResult *result) {
    void *library = dlopen("libcuda.so.1", RTLD_NOW);
    char versioned[256];
    snprintf(versioned, sizeof versioned, "%s_v2", name);
    *function = dlsym(library, name) ?: dlsym(library, versioned);
    if (result) *result = *function ? CU_GET_PROC_ADDRESS_SUCCESS : CU_GET_PROC_ADDRESS_SYMBOL_NOT_FOUND;
    return CUDA_SUCCESS;
}
