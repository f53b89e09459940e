//! Finds the servers and DNS names that a node lists but does not use.

use std::collections::{BTreeMap, BTreeSet};

use starling_cluster::discovery::Snapshot;
use starling_protocol::status::{NodeStatus, ServerState};

use super::{ClusterHealth, StatusProblem};

/// Returns one problem per URL. A server whose workers are down is left to those workers' problems.
pub(super) fn check(snapshot: &Snapshot) -> Vec<StatusProblem> {
    let mut problems = BTreeMap::new();
    let mut down = BTreeSet::new();
    let mut served = BTreeSet::new();

    for view in &snapshot.nodes {
        let node = &view.record.node;
        let status = NodeStatus::decode(&view.record.status).unwrap_or_default();
        for (url, state) in status.servers {
            match state {
                ServerState::Unusable(reason) => {
                    problems.insert(url, ("unused", format!("on {node}: {reason}")));
                }
                ServerState::Connecting => {
                    let reason = format!("{node} is querying the server, or loading its tokenizer");
                    problems.entry(url).or_insert(("starting", reason));
                }
                ServerState::Down => drop(down.insert(url)),
                ServerState::Serving => drop(served.insert(url)),
                ServerState::Standby | ServerState::Starting | ServerState::Leaving => {}
            }
        }
    }

    problems.retain(|url, _| !down.contains(url));
    let describe = |(url, (state, reason)): (String, (&str, String))| StatusProblem {
        impact: ClusterHealth::Degraded,
        kind: "server".to_owned(),
        state: match state {
            "unused" if served.contains(&url) => "no-standby".to_owned(),
            state => state.to_owned(),
        },
        name: url,
        reason,
    };
    problems.into_iter().map(describe).collect()
}
