//! Why a copy, a transfer or its setup failed.

use starling_kv_transport::{DeviceError, UcxStartError};
use ucx_sys::UcxError;

/// A failure to move KV blocks. Where an operator can fix it, the message says how.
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
    /// The library is missing, or has no usable transport.
    #[error("UCX did not start: {0}; install UCX with verbs, or correct --ucx-lib and --ucx-tls")]
    UcxStart(UcxStartError),
    /// The library lacks its CUDA module.
    #[error(
        "this UCX cannot access GPU memory; point --ucx-lib to a build with CUDA and verbs, such as conda-forge's"
    )]
    UcxWithoutCuda,
    /// The NIC could not register the transfer buffer or the pool.
    #[error(
        "UCX cannot register KV memory: {0}; raise `ulimit -l` or grant IPC_LOCK, and load nvidia-peermem"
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
    /// A data connection failed or timed out.
    #[error("TCP: {0}; check that the peer's --kv-port is reachable")]
    Tcp(std::io::ErrorKind),
    /// The sender has given up on the slice.
    #[error("the peer no longer offers the slice")]
    Withdrawn,
    /// A sample or a checksum differs.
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
