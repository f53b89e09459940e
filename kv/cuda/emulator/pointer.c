// Pointer attributes.
#include "emulator.h"

static CUresult get_attribute(void *value, int attribute, const struct memory *memory) {
    // The values for a pointer that the driver does not know.
    static const struct memory unknown = {.kind = MEMORY_REGISTERED, .device = -2};
    bool is_known = memory != NULL;
    memory = is_known ? memory : &unknown;
    REQUIRE(value, INVALID_VALUE);

    switch (attribute) {
    case CU_POINTER_ATTRIBUTE_CONTEXT:
        *(CUcontext *)value = memory->context;
        break;
    case CU_POINTER_ATTRIBUTE_MEMORY_TYPE: {
        int type = memory->kind == MEMORY_REGISTERED ? CU_MEMORYTYPE_HOST : CU_MEMORYTYPE_DEVICE;
        *(int *)value = is_known ? type : 0;
        break;
    }
    case CU_POINTER_ATTRIBUTE_BUFFER_ID:
        *(uint64_t *)value = memory->buffer_id;
        break;
    case CU_POINTER_ATTRIBUTE_IS_MANAGED:
        *(int *)value = 0;
        break;
    case CU_POINTER_ATTRIBUTE_DEVICE_ORDINAL:
        *(int *)value = memory->device;
        break;
    case CU_POINTER_ATTRIBUTE_IS_LEGACY_CUDA_IPC_CAPABLE:
        *(int *)value = memory->kind == MEMORY_ALLOCATED;
        break;
    case CU_POINTER_ATTRIBUTE_RANGE_START_ADDR:
        *(CUdeviceptr *)value = memory->base;
        break;
    case CU_POINTER_ATTRIBUTE_RANGE_SIZE:
        *(size_t *)value = memory->size;
        break;
    case CU_POINTER_ATTRIBUTE_ALLOWED_HANDLE_TYPES:
    case CU_POINTER_ATTRIBUTE_MEMPOOL_HANDLE:
        *(uint64_t *)value = 0;
        break;
    default:
        return reject_call(__func__, "an emulated attribute", CUDA_ERROR_NOT_SUPPORTED);
    }
    return CUDA_SUCCESS;
}

EXPORT CUresult cuPointerGetAttribute(void *value, int attribute, CUdeviceptr pointer) {
    ENTER(NEEDS_INIT);
    struct memory *memory = find_memory(pointer, 1);
    REQUIRE(memory, INVALID_VALUE);

    return get_attribute(value, attribute, memory);
}

// Unlike the function above, this one succeeds for an unknown pointer.
EXPORT CUresult cuPointerGetAttributes(unsigned num_attributes, const int *attributes,
                                       void **values, CUdeviceptr pointer) {
    ENTER(NEEDS_INIT);
    REQUIRE(attributes && values, INVALID_VALUE);

    struct memory *memory = find_memory(pointer, 1);
    for (unsigned index = 0; index < num_attributes; index++)
        TRY(get_attribute(values[index], attributes[index], memory));
    return CUDA_SUCCESS;
}

EXPORT CUresult cuPointerSetAttribute(const void *value, int attribute, CUdeviceptr pointer) {
    ENTER(NEEDS_INIT);
    REQUIRE(value && attribute == CU_POINTER_ATTRIBUTE_SYNC_MEMOPS, INVALID_VALUE);
    REQUIRE(find_memory(pointer, 1), INVALID_VALUE);
    return CUDA_SUCCESS;
}
