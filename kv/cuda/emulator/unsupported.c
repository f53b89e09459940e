// Functions that UCX links against but does not need.
#include "emulator.h"

#define UNSUPPORTED(name)                \
    EXPORT CUresult name(void) {         \
        ENTER(NEEDS_NOTHING);            \
        return CUDA_ERROR_NOT_SUPPORTED; \
    }

UNSUPPORTED(cuMemAllocManaged)
UNSUPPORTED(cuMemGetAllocationPropertiesFromHandle)
UNSUPPORTED(cuMemHostGetDevicePointer_v2)
UNSUPPORTED(cuMemPoolDestroy)
UNSUPPORTED(cuMemPoolExportPointer)
UNSUPPORTED(cuMemPoolExportToShareableHandle)
UNSUPPORTED(cuMemPoolImportFromShareableHandle)
UNSUPPORTED(cuMemPoolImportPointer)
UNSUPPORTED(cuMemPoolSetAccess)
UNSUPPORTED(cuMemRangeGetAttribute)
UNSUPPORTED(cuMemsetD8_v2)
