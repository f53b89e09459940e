//! Derives the connection settings of each data-parallel rank of a server.
//!
//! Ranks share the HTTP API but have separate KV caches, so each is a worker with its own event
//! sockets. The configured endpoints are those of global rank 0, even if another server runs it.

use crate::shared::api::ServerKind;
use crate::shared::http::addresses::{DataParallelRank, ZmqEndpoint};
use crate::shared::options::{OptionsError, ServerOptions};

/// Returns one set of options per rank. Fails unless every rank gets distinct event sockets.
pub(crate) fn split_by_rank(
    server: &ServerOptions,
    ranks: &[u32],
) -> Result<Vec<ServerOptions>, OptionsError> {
    let mut workers = Vec::new();
    for (index, id) in (0..).zip(ranks.iter().copied()) {
        let offset = |endpoint| offset_endpoint(server.kind, endpoint, id);
        workers.push(ServerOptions {
            events: server.events.as_ref().map(offset).transpose()?,
            replay: server.replay.as_ref().map(offset).transpose()?,
            connector_socket: server.connector_socket.clone().map(|mut path| {
                if id > 0 {
                    path.as_mut_os_string().push(format!(".{id}"));
                }
                path
            }),
            rank: (ranks.len() > 1).then_some(DataParallelRank { index, id }),
            ..server.clone()
        });
    }

    for events in workers.iter().filter_map(|worker| worker.events.as_ref()) {
        if workers
            .iter()
            .any(|worker| worker.replay.as_ref() == Some(events))
        {
            return Err(OptionsError::PortCollision(events.clone(), ranks.len()));
        }
    }

    Ok(workers)
}

/// Applies the engine's rule for deriving a rank's endpoint from that of rank 0.
fn offset_endpoint(
    kind: ServerKind,
    first: &ZmqEndpoint,
    rank: u32,
) -> Result<ZmqEndpoint, OptionsError> {
    let support = kind.capabilities.data_parallel.as_ref();
    match first {
        _ if rank == 0 => Ok(first.clone()),
        ZmqEndpoint::Tcp { host, port } => Ok(ZmqEndpoint::Tcp {
            host: host.clone(),
            port: u16::try_from(rank.saturating_add(u32::from(*port)))
                .map_err(|_| OptionsError::PortOverflow(first.clone(), rank))?,
        }),
        ZmqEndpoint::Ipc(path)
            if support.is_some_and(|support| (support.splits_ipc_path)(path)) =>
        {
            Ok(ZmqEndpoint::Ipc(format!("{path}_dp{rank}")))
        }
        ZmqEndpoint::Ipc(_) => Err(OptionsError::IpcWithRanks(kind, first.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::{SGLANG, VLLM};
    use crate::tests::server_options;

    fn second_rank(
        kind: ServerKind,
        events: &str,
        replay: &str,
    ) -> Result<ServerOptions, OptionsError> {
        let server = ServerOptions {
            events: events.parse().ok(),
            replay: replay.parse().ok(),
            ..server_options(kind, "http://a")
        };
        Ok(split_by_rank(&server, &[4, 5])?.remove(1))
    }

    #[test]
    fn event_sockets_are_offset_by_the_global_rank() {
        let worker = second_rank(SGLANG, "tcp://a:5557", "ipc:///replay").unwrap();
        assert_eq!(worker.rank, Some(DataParallelRank { index: 1, id: 5 }));
        assert_eq!(worker.events.unwrap().to_string(), "tcp://a:5562");
        assert_eq!(worker.replay.unwrap().to_string(), "ipc:///replay_dp5");
    }

    #[test]
    fn endpoints_that_cannot_serve_every_rank_are_rejected() {
        for (events, remedy) in [
            ("tcp://a:5557", "at least 2 apart"),
            ("tcp://a:5559", "at least 2 apart"),
            ("tcp://a:65535", "lower port"),
            ("ipc:///events", "pass tcp://"),
        ] {
            let error = second_rank(VLLM, events, "tcp://a:5558")
                .unwrap_err()
                .to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }
}
