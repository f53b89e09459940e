//! Decides which instances have died, and when that stops being a problem. Performs no I/O.
//!
//! An instance is lost if its node fails or goes silent before it drains, and a worker also if its
//! server leaves a node's list while it is down. The loss ends when the instance returns,
//! when its duty has as many instances as before, or after [`RETENTION`].
//! It begins at the first suspicion, because a replacement can start before the node is declared down.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle, NodeState, Snapshot};
use starling_ids::{Incarnation, ModelId, NodeId};
use starling_protocol::endpoints;
use starling_protocol::status::{NodeStatus, ServerState, WorkerStatus};

/// How long a loss is reported if nothing makes up for it.
pub(crate) const RETENTION: Duration = Duration::from_mins(15);

/// One start of a node.
type Process = (NodeId, Incarnation);

/// What an instance does. Instances with the same duty can replace each other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub(crate) enum Duty {
    Worker(ModelId),
    Gateway,
    Router,
}

/// The exit reason that a node announces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Exit {
    Planned,
    Failed,
}

/// How an instance has died.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Cause {
    /// Its node went silent.
    Silence,
    /// Its node reported an error.
    Error,
    /// Its server, with this URL, went down and then left the list.
    Server(String),
}

/// An instance that has died.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// `NODE/INDEX` for a worker, and otherwise the node.
    pub(crate) name: String,
    pub(crate) duty: Duty,
    pub(crate) cause: Cause,
    pub(crate) age: Duration,
}

#[derive(Debug)]
struct LostInstance {
    name: String,
    process: Process,
    cause: Cause,
    at: Duration,
}

/// The instances of one duty.
#[derive(Debug, Default)]
struct Roster {
    /// The instances on live nodes that do not drain, by name.
    present: BTreeMap<String, Process>,
    /// Oldest first, and at most `target`.
    lost: VecDeque<LostInstance>,
    /// How many instances there would be without those losses.
    target: usize,
}

impl Roster {
    /// Replaces the present instances. `find_cause` returns `None` for a planned removal.
    fn update(
        &mut self,
        present: BTreeMap<String, Process>,
        find_cause: impl Fn(&str, &Process) -> Option<Cause>,
        now: Duration,
    ) {
        let previous = std::mem::replace(&mut self.present, present);
        let mut num_kept = 0;
        let num_lost = self.lost.len();
        for (name, process) in previous {
            if self.present.contains_key(&name) {
                num_kept += 1;
            } else if let Some(cause) = find_cause(&name, &process) {
                self.lost.push_back(LostInstance {
                    name,
                    process,
                    cause,
                    at: now,
                });
            }
        }
        if self.lost.len() > num_lost {
            self.target = num_kept + self.lost.len();
        }

        (self.lost).retain(|lost| !self.present.contains_key(&lost.name));
        let shortfall = self.target.saturating_sub(self.present.len());
        self.lost.drain(..self.lost.len().saturating_sub(shortfall));
    }

    /// Ends the losses that need no replacement.
    fn excuse(&mut self, is_excused: impl Fn(&LostInstance) -> bool) {
        let num_lost = self.lost.len();
        self.lost.retain(|lost| !is_excused(lost));
        self.target -= num_lost - self.lost.len();
    }
}

/// Follows the instances of a cluster. Times are measured from any fixed instant.
#[derive(Debug, Default)]
pub(crate) struct LossTracker {
    rosters: BTreeMap<Duty, Roster>,
    /// The members of the last snapshot, with the exit that each has announced.
    members: BTreeMap<Process, Option<Exit>>,
    /// The workers whose servers were down when last listed, with the servers' URLs.
    down_servers: BTreeMap<String, String>,
}

impl LossTracker {
    pub(crate) fn observe(&mut self, snapshot: &Snapshot, now: Duration) {
        let mut members = BTreeMap::new();
        let mut present = BTreeMap::<Duty, BTreeMap<_, _>>::new();
        let were_down = std::mem::take(&mut self.down_servers);
        let mut listed = BTreeSet::new();
        for view in &snapshot.nodes {
            let process = (view.record.node.clone(), view.record.incarnation);
            let exit = self.members.get(&process).copied().flatten();
            members.insert(process.clone(), exit);
            if exit.is_some() || view.state != NodeState::Alive {
                continue;
            }

            let servers = NodeStatus::decode(&view.record.status)
                .unwrap_or_default()
                .servers;
            let instances = view.record.instances.iter();
            for instance in instances.filter(|it| it.lifecycle < Lifecycle::Draining) {
                let Some((duty, name)) = describe(&process.0, instance) else {
                    continue;
                };
                if let Some(url) = find_down_server(instance, &servers, were_down.get(&name)) {
                    self.down_servers.insert(name.clone(), url);
                }
                let names = present.entry(duty).or_default();
                names.insert(name, process.clone());
            }
            listed.extend(servers.into_keys());
        }
        self.members = members;

        for duty in present.keys() {
            self.rosters.entry(duty.clone()).or_default();
        }
        let find_cause = |name: &str, (node, incarnation): &Process| {
            let is_alive = snapshot.node(node).is_some_and(|view| {
                view.state == NodeState::Alive && view.record.incarnation == *incarnation
            });
            if !is_alive {
                return Some(Cause::Silence);
            }
            // A server that is still listed has moved to another node, or shows as unused.
            let url = were_down.get(name).filter(|url| !listed.contains(*url))?;
            Some(Cause::Server(url.clone()))
        };
        self.rosters.retain(|duty, roster| {
            roster.excuse(|lost| now - lost.at >= RETENTION);
            roster.update(present.remove(duty).unwrap_or_default(), find_cause, now);
            !roster.present.is_empty() || !roster.lost.is_empty()
        });
    }

    /// Only a process's first notice counts, because a failed node leaves like any other.
    pub(crate) fn record_exit(&mut self, process: &Process, exit: Exit, now: Duration) {
        let announced = self.members.entry(process.clone()).or_default();
        if announced.is_some() {
            return;
        }
        *announced = Some(exit);

        for roster in self.rosters.values_mut() {
            let mut others = roster.present.clone();
            others.retain(|_, host| host != process);
            let cause = (exit == Exit::Failed).then_some(Cause::Error);
            roster.update(others, |_, _| cause.clone(), now);

            match exit {
                Exit::Planned => roster.excuse(|lost| lost.process == *process),
                Exit::Failed => (roster.lost.iter_mut())
                    .filter(|lost| lost.process == *process)
                    .for_each(|lost| lost.cause = Cause::Error),
            }
        }
    }

    /// Leaves out the losses of a node that is still a member, because it shows as suspect or draining.
    pub(crate) fn list(&self, now: Duration) -> Vec<Loss> {
        let mut losses = Vec::new();
        for (duty, roster) in &self.rosters {
            let is_due = |lost: &&LostInstance| {
                let is_gone = matches!(lost.cause, Cause::Server(_))
                    || !self.members.contains_key(&lost.process);
                is_gone && now - lost.at < RETENTION
            };
            losses.extend(roster.lost.iter().filter(is_due).map(|lost| Loss {
                name: lost.name.clone(),
                duty: duty.clone(),
                cause: lost.cause.clone(),
                age: now - lost.at,
            }));
        }
        losses
    }
}

/// Returns the URL of a worker's server if that is down. A server leaves `servers` before its workers
/// drain, and keeps its `last_known` result meanwhile.
fn find_down_server(
    instance: &Instance,
    servers: &BTreeMap<String, ServerState>,
    last_known: Option<&String>,
) -> Option<String> {
    if servers.is_empty() {
        return last_known.cloned();
    }
    let url = WorkerStatus::decode(&instance.status).ok()?.engine_url?;
    match servers.get(&url) {
        Some(state) => (*state == ServerState::Down).then_some(url),
        None => last_known.cloned(),
    }
}

fn describe(node: &NodeId, instance: &Instance) -> Option<(Duty, String)> {
    match instance.kind {
        InstanceKind::Worker => {
            let index = endpoints::worker_index(&instance.endpoint)?;
            let duty = Duty::Worker(instance.model.clone()?);
            Some((duty, format!("{node}/{index}")))
        }
        InstanceKind::Gateway => Some((Duty::Gateway, node.to_string())),
        InstanceKind::Router => Some((Duty::Router, node.to_string())),
        InstanceKind::Service => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use starling_cluster::discovery::{NodeRecord, NodeView};

    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn process(name: &str) -> Process {
        (NodeId::new(name).unwrap(), Incarnation(1))
    }

    /// Each word is a node with one worker. A `?` makes the node suspect, a `-` makes the worker
    /// drain, and a `*` gives it another model.
    fn snapshot(nodes: &str) -> Snapshot {
        let view = |word: &str| {
            let lifecycle = match word.contains('-') {
                true => Lifecycle::Draining,
                false => Lifecycle::Serving,
            };
            let endpoint = endpoints::worker_generate(0);
            let worker = Instance {
                model: ModelId::new(if word.contains('*') { "other" } else { "m" }).ok(),
                ..Instance::new(endpoint, InstanceKind::Worker, lifecycle)
            };
            let (node, incarnation) = process(&word[..1]);
            NodeView {
                record: Arc::new(NodeRecord {
                    instances: vec![worker],
                    ..NodeRecord::new(node, incarnation, ([10, 0, 0, 1], 7400).into())
                }),
                state: match word.contains('?') {
                    true => NodeState::Suspect,
                    false => NodeState::Alive,
                },
            }
        };
        let nodes = nodes.split_whitespace().map(view).collect();
        Snapshot { nodes }
    }

    /// Applies the comma-separated snapshots and notices of `history`.
    fn replay(history: &str) -> LossTracker {
        let mut tracker = LossTracker::default();
        for step in history.split(", ") {
            match step.split_once(' ') {
                Some((node, "exits")) => tracker.record_exit(&process(node), Exit::Planned, NOW),
                Some((node, "fails")) => tracker.record_exit(&process(node), Exit::Failed, NOW),
                _ => tracker.observe(&snapshot(step), NOW),
            }
        }
        tracker
    }

    fn check(cases: &[(&str, &str)]) {
        for (history, expected) in cases {
            let losses = replay(history).list(NOW);
            let names = Vec::from_iter(losses.into_iter().map(|loss| loss.name));
            assert_eq!(names.join(" "), *expected, "{history}");
        }
    }

    #[test]
    fn server_that_leaves_the_list_while_down_is_a_loss() {
        const URL: &str = "http://192.0.2.1:1";
        let with_server = |nodes: &str, state: Option<ServerState>| {
            let mut snapshot = snapshot(nodes);
            let record = Arc::make_mut(&mut snapshot.nodes[0].record);
            let worker = WorkerStatus {
                engine_url: Some(URL.to_owned()),
                ..WorkerStatus::default()
            };
            let node = NodeStatus {
                servers: BTreeMap::from_iter(state.map(|state| (URL.to_owned(), state))),
                ..NodeStatus::default()
            };
            record.instances[0].status = worker.encode();
            record.status = node.encode();
            snapshot
        };

        for (before, after, expected) in [
            (ServerState::Down, None, vec![Cause::Server(URL.to_owned())]),
            (ServerState::Serving, None, vec![]),
            (ServerState::Down, Some(ServerState::Standby), vec![]),
        ] {
            let mut tracker = LossTracker::default();
            tracker.observe(&with_server("a b", Some(before)), NOW);
            tracker.observe(&with_server("a b", after.clone()), NOW);
            tracker.observe(&with_server("a- b", after), NOW);

            let causes = Vec::from_iter(tracker.list(NOW).into_iter().map(|loss| loss.cause));
            assert_eq!(causes, expected);
        }
    }

    #[test]
    fn only_an_unplanned_exit_is_a_loss() {
        check(&[
            ("a b, a", "b/0"),
            ("a b, a b?, a", "b/0"),
            ("a b, a b?", ""),
            ("a b, a b-, a", ""),
            ("a b, b exits, a b, a", ""),
            ("a b, a b?, b exits, a", ""),
            ("a b, b fails, a b-, b exits, a", "b/0"),
        ]);
        assert_eq!(replay("a b, b fails, a").list(NOW)[0].cause, Cause::Error);
    }

    #[test]
    fn loss_ends_when_the_model_has_as_many_workers_as_before() {
        check(&[
            ("a b, a, a b", ""),
            ("a b, a, a c", ""),
            ("a b, a c", ""),
            ("a b, a b?, a b? c, a c", ""),
            ("a b, a, a c*", "b/0"),
            ("a b c, a c, a, a d", "c/0"),
            ("a b c, a c, a, a b", "c/0"),
            ("a b c, a c, a, a c", "b/0"),
            // Restarting another worker replaces nothing.
            ("a b c, a c, c exits, a, a c", "b/0"),
        ]);
    }

    #[test]
    fn expired_loss_needs_no_replacement() {
        let mut tracker = replay("a b c, a c");
        tracker.observe(&snapshot("a"), RETENTION / 2);
        assert_eq!(tracker.list(RETENTION / 2).len(), 2);
        assert_eq!(tracker.list(RETENTION).len(), 1);

        tracker.observe(&snapshot("a d"), RETENTION);
        assert_eq!(tracker.list(RETENTION), []);
    }
}
