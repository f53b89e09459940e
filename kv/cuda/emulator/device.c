// Device enumeration and properties. A CUdevice is the ordinal of a visible GPU.
#include <stdio.h>
#include <string.h>

#include "emulator.h"

static bool is_visible(CUdevice device) {
    return device >= 0 && device < config.num_visible;
}

static int pci_bus(CUdevice device) {
    return 0xe0 + config.visible[device];
}

static CUresult get_uuid(unsigned char uuid[16], CUdevice device) {
    REQUIRE(uuid, INVALID_VALUE);
    REQUIRE(is_visible(device), INVALID_DEVICE);

    memcpy(uuid, &config.machine, 8);
    memset(uuid + 8, 0xa0 + config.visible[device], 8);
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceGetCount(int *num_devices) {
    ENTER(NEEDS_INIT);
    REQUIRE(num_devices, INVALID_VALUE);

    *num_devices = config.num_visible;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceGet(CUdevice *device, int ordinal) {
    ENTER(NEEDS_INIT);
    REQUIRE(device, INVALID_VALUE);
    REQUIRE(is_visible(ordinal), INVALID_DEVICE);

    *device = ordinal;
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceGetUuid(unsigned char uuid[16], CUdevice device) {
    ENTER(NEEDS_INIT);
    return get_uuid(uuid, device);
}

EXPORT CUresult cuDeviceGetUuid_v2(unsigned char uuid[16], CUdevice device) {
    ENTER(NEEDS_INIT);
    return get_uuid(uuid, device);
}

EXPORT CUresult cuDeviceGetName(char *name, int capacity, CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(name && capacity > 0, INVALID_VALUE);
    REQUIRE(is_visible(device), INVALID_DEVICE);

    snprintf(name, capacity, "Emulated GPU");
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceGetPCIBusId(char *id, int capacity, CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(id && capacity > 0, INVALID_VALUE);
    REQUIRE(is_visible(device), INVALID_DEVICE);

    snprintf(id, capacity, "0000:%02X:00.0", pci_bus(device));
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceTotalMem_v2(size_t *size, CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(size, INVALID_VALUE);
    REQUIRE(is_visible(device), INVALID_DEVICE);

    *size = config.memory_bytes;
    return CUDA_SUCCESS;
}

// Every attribute that is not listed is 0, which for a capability means unsupported.
EXPORT CUresult cuDeviceGetAttribute(int *value, int attribute, CUdevice device) {
    ENTER(NEEDS_INIT);
    REQUIRE(value && attribute > 0, INVALID_VALUE);
    REQUIRE(is_visible(device), INVALID_DEVICE);

    switch (attribute) {
    case CU_DEVICE_ATTRIBUTE_MAX_PITCH:
        *value = MAX_PITCH;
        break;
    case CU_DEVICE_ATTRIBUTE_PCI_BUS_ID:
        *value = pci_bus(device);
        break;
    case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR:
        *value = 9;
        break;
    case CU_DEVICE_ATTRIBUTE_UNIFIED_ADDRESSING:
    case CU_DEVICE_ATTRIBUTE_HOST_REGISTER_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_SUPPORTED:
    case CU_DEVICE_ATTRIBUTE_IPC_EVENT_SUPPORTED:
        *value = 1;
        break;
    default:
        *value = 0;
    }
    return CUDA_SUCCESS;
}

EXPORT CUresult cuDeviceCanAccessPeer(int *can_access, CUdevice device, CUdevice peer) {
    ENTER(NEEDS_INIT);
    REQUIRE(can_access, INVALID_VALUE);
    REQUIRE(is_visible(device) && is_visible(peer), INVALID_DEVICE);

    *can_access = config.has_peer_access && device != peer;
    return CUDA_SUCCESS;
}
