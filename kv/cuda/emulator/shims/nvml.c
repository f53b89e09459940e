// Stands in for libnvidia-ml.so.1, which UCX's CUDA module links against. UCX looks the other
// functions up at run time and works without them.

const char *nvmlErrorString(int error) {
    (void)error;
    return "NVML is not emulated";
}
