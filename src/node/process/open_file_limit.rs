//! Raises `RLIMIT_NOFILE` and caps client connections to fit it.
//!
//! A gateway exhausts the common soft limit of 1,024 descriptors long before any other resource.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard limit.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return;
    }
    let raised = Rlimit {
        current: maximum,
        maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => tracing::debug!(from = ?current, to = ?maximum, "raised open file limit"),
        Err(error) => tracing::warn!(%error, "failed to raise open file limit"),
    }
}

/// Returns the client connection limit: `requested`, lowered if necessary to leave file descriptors
/// for cluster connections and files.
pub(crate) fn max_connections(requested: usize) -> usize {
    let connections = cap_connections(requested, getrlimit(Resource::Nofile).current);
    if connections < requested {
        tracing::warn!(
            connections,
            requested,
            "max-connections lowered to fit the open file limit; raise the limit (ulimit -Hn)"
        );
    }
    connections
}

/// Caps connections at two thirds of the file descriptors that an idle node leaves free. The
/// gateway accepts about an eighth more than the cap, to serve health checks and 503s, so clients
/// can hold up to three quarters.
fn cap_connections(requested: usize, limit: Option<u64>) -> usize {
    const IDLE_NODE_FILES: u64 = 32;
    let available = limit.map_or(usize::MAX, |limit| {
        usize::try_from(limit.saturating_sub(IDLE_NODE_FILES) / 3 * 2).unwrap_or(usize::MAX)
    });
    requested.min(available).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raises_limit_and_reserves_descriptors_for_peers() {
        raise();
        let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
        assert_eq!(current, maximum);
        assert_eq!(cap_connections(8_192, Some(1_024)), 660);
        assert_eq!(cap_connections(8_192, Some(1 << 20)), 8_192);
        assert_eq!(cap_connections(8_192, None), 8_192);
        assert_eq!(cap_connections(8_192, Some(0)), 1);
    }
}
