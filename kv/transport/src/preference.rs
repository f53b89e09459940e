//! The transports that the operator allows.

use crate::kind::TransportKind;
use crate::ucx::UcxConfig;

/// Selects the transports that a process enables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TransportPreference {
    /// Forces one inter-process transport. `None` selects the first that works.
    pub forced: Option<TransportKind>,
    /// Allows UCX, which has neither encryption nor authentication.
    pub allow_unencrypted: bool,
    /// Port of the TCP listener; 0 picks a free port.
    pub port: u16,
    /// UCX library and options.
    pub ucx: UcxConfig,
}

impl TransportPreference {
    /// Returns the transports to start, in order of preference. If all peers are on this machine
    /// (`local_only`), UCX is skipped unless forced, because shared memory is cheaper. Plaintext
    /// TCP is used only if forced.
    pub fn kinds(&self, local_only: bool) -> Vec<TransportKind> {
        let inter_process = match self.forced {
            Some(TransportKind::Mem) => Vec::new(),
            Some(forced) => vec![forced],
            None if local_only || !self.allow_unencrypted => {
                vec![TransportKind::Shm, TransportKind::Tcp]
            }
            None => vec![TransportKind::Shm, TransportKind::Ucx, TransportKind::Tcp],
        };
        std::iter::once(TransportKind::Mem)
            .chain(inter_process)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ucx_needs_remote_peers_and_permission_to_send_plaintext() {
        use TransportKind::{Mem, Shm, Tcp, Ucx};
        assert_eq!(TransportPreference::default().kinds(false), [Mem, Shm, Tcp]);
        let permissive = TransportPreference {
            allow_unencrypted: true,
            ..TransportPreference::default()
        };
        assert_eq!(permissive.kinds(true), [Mem, Shm, Tcp]);
        assert_eq!(permissive.kinds(false), [Mem, Shm, Ucx, Tcp]);
        assert_eq!(
            TransportPreference {
                forced: Some(Ucx),
                ..TransportPreference::default()
            }
            .kinds(true),
            [Mem, Ucx]
        );
    }
}
