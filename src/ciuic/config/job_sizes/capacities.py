"""Keys of a heartbeat's `health["preflight"]` under which an agent reports its node's memory."""

GPU_MIB = "gpu_mib"
HOST_MIB = "host_mib"
