//! The failures after which a node must replace its host cache.

/// Why the node's side of the connector cannot go on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectorError {
    /// The thread that reads the connector's socket has ended.
    #[error("the KV connector thread failed")]
    ListenerFailed,
    /// A thread that completes copies, hashes blocks or uses the disk has ended.
    #[error("a KV copy thread panicked")]
    CopyThreadPanicked,
    /// A cached block has changed since it was saved.
    #[error("the host cache is corrupt; check this machine's memory")]
    CorruptHostCache,
}
