//! Why a direct transfer or its setup failed.

use starling_kv_transport::{DeviceError, TransferError};
use ucx_sys::UcxError;

/// A failure of the direct path. Where an operator can fix it, the message says how.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum DirectError {
    /// A local copy or allocation failed.
    #[error(transparent)]
    Device(#[from] DeviceError),
    /// The peer's memory could not be mapped.
    #[error(
        "cannot map the peer's memory: {0}. This needs peer access between the GPUs, and nodes that see both and share a user and the IPC and PID namespaces; otherwise use RDMA"
    )]
    Import(DeviceError),
    /// The operator has not allowed UCX.
    #[error("UCX is not encrypted; on a trusted network, pass --allow-unencrypted-kv")]
    UcxNotAllowed,
    /// UCX would emulate reads over TCP, and abort the process if the peer died during one.
    #[error("direct transfers need RDMA; remove tcp from --ucx-tls")]
    UcxOverTcp,
    /// The library is missing, or has no usable transport.
    #[error("UCX did not start: {0}; install UCX with verbs, or correct --ucx-lib and --ucx-tls")]
    UcxStart(TransferError),
    /// The library lacks its CUDA module.
    #[error(
        "this UCX cannot access GPU memory; point --ucx-lib to a build with CUDA and verbs, such as conda-forge's"
    )]
    UcxWithoutCuda,
    /// The NIC could not register the transfer buffer.
    #[error(
        "UCX cannot register the transfer buffer: {0}; raise `ulimit -l` or grant IPC_LOCK, and load nvidia-peermem"
    )]
    UcxRegistration(UcxError),
    /// The peer reports one of the errors above.
    #[error("on the peer, {0}")]
    PeerWithoutUcx(String),
    /// Connecting or reading failed.
    #[error("UCX: {0}; check that the NICs of both GPUs reach each other")]
    Ucx(#[from] UcxError),
    /// A read did not complete.
    #[error("a UCX read timed out; check that the NICs of both GPUs reach each other")]
    UcxTimeout,
    /// The sampled bytes differ between the two engines.
    #[error(
        "the received bytes differ from those sent; look for Xid errors in the kernel log, and check the PCIe ACS and IOMMU settings"
    )]
    Corrupt,
    /// The blocks of the two caches differ in size, or a layout is malformed.
    #[error("the two KV caches have incompatible layouts")]
    LayoutMismatch,
    /// A message names a rank, slot, connection or block that does not exist.
    #[error("the peer sent an invalid slice")]
    InvalidSlice,
    /// A background save would have held the engine's blocks for too long.
    #[error("saves are too far behind")]
    Late,
    /// The driver has not returned from a call.
    #[error("a copy is stuck; look for Xid errors in the kernel log")]
    Stuck,
    /// The device's thread has exited.
    #[error("the transfer actor has stopped")]
    Stopped,
}
