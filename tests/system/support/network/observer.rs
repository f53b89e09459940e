//! Queries each node's view of cluster membership and service discovery over admin connections,
//! without joining the cluster.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use starling::admin::{AdminMessage, InstanceRow, NodeRow};
use starling_cluster::control::Reply;
use starling_cluster::security::KeyRing;
use starling_cluster::transport::link::ControlClient;
use tokio::sync::Mutex as AsyncMutex;
use tokio::task::JoinSet;

use crate::support::harness::{Node, WAIT_TIMEOUT, wait_until};

/// Generous, because a timeout discards the connection and a new handshake loads a busy node
/// further.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A pool of admin connections, one per node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ClusterObserver {
    /// The cluster key file. It is read again for each new connection, because keys may have been
    /// rotated.
    key_path: Arc<Path>,
    links: Arc<AsyncMutex<HashMap<LinkKey, Arc<ControlClient>>>>,
}

/// Identifies a pooled connection by node address and PID, because a new process at the same
/// address needs a new connection.
type LinkKey = (SocketAddr, u32);

impl ClusterObserver {
    pub(crate) fn new(key_path: &Path) -> Self {
        Self {
            key_path: key_path.into(),
            links: Arc::default(),
        }
    }

    /// Returns the node's member list, or `None` if the query fails.
    pub(crate) async fn nodes(&self, target: &Node) -> Option<Vec<NodeRow>> {
        self.query(link_key(target), AdminMessage::Nodes).await
    }

    /// Returns the node's instance list, or `None` if the query fails.
    pub(crate) async fn instances(&self, target: &Node) -> Option<Vec<InstanceRow>> {
        self.query(link_key(target), AdminMessage::Instances).await
    }

    async fn query<T: DeserializeOwned>(
        &self,
        target: LinkKey,
        message: fn(Reply<T>) -> AdminMessage,
    ) -> Option<T> {
        let request = async {
            let cached = self.links.lock().await.get(&target).cloned();
            let link = match cached {
                Some(link) => link,
                None => {
                    let keys = KeyRing::load(&self.key_path).ok()?;
                    let link = Arc::new(ControlClient::connect(target.0, &keys).await.ok()?);
                    self.links.lock().await.insert(target, link.clone());
                    link
                }
            };
            link.call(message, QUERY_TIMEOUT).await.ok()
        };

        let response = tokio::time::timeout(QUERY_TIMEOUT, request)
            .await
            .ok()
            .flatten();
        if response.is_none() {
            self.links.lock().await.remove(&target);
        }
        response
    }

    /// Checks that every node lists exactly `names`, all alive.
    pub(crate) async fn check_membership(
        &self,
        nodes: &[&Node],
        names: &[&str],
    ) -> Result<(), String> {
        let mut names = names.to_vec();
        names.sort_unstable();

        for node in nodes {
            let Some(rows) = self.nodes(node).await else {
                return Err(format!("{} does not respond", node.name));
            };
            let members: Vec<(&str, &str)> = rows
                .iter()
                .map(|row| (row.name.as_str(), row.state.as_str()))
                .collect();
            let converged = members.len() == names.len()
                && members
                    .iter()
                    .zip(&names)
                    .all(|((name, state), expected)| name == expected && *state == "alive");
            if !converged {
                return Err(format!("{} sees {members:?}, not {names:?}", node.name));
            }
        }

        Ok(())
    }

    /// Checks that every node lists `count` distinct instances, all serving on live members.
    pub(crate) async fn check_instances(
        &self,
        nodes: &[&Node],
        count: usize,
    ) -> Result<(), String> {
        for node in nodes {
            let Some(rows) = self.instances(node).await else {
                return Err(format!("{} does not respond", node.name));
            };

            let mut instances: Vec<(&str, &str)> = rows
                .iter()
                .map(|row| (row.endpoint.as_str(), row.node.as_str()))
                .collect();
            let listed = instances.len();
            instances.dedup();

            let all_serving = rows
                .iter()
                .all(|row| row.node_state == "alive" && row.lifecycle == "serving");
            if listed != count || instances.len() != count || !all_serving {
                return Err(format!(
                    "{} lists {rows:?}, expected {count} serving instances",
                    node.name
                ));
            }
        }

        Ok(())
    }

    /// Polls `observers` in the background and records any of `subjects` that is not alive.
    pub(crate) fn watch(&self, observers: &[&Node], subjects: &[&str]) -> MembershipWatch {
        let observations: Arc<Mutex<BTreeMap<FailureObservation, Duration>>> = Arc::default();
        let poll_counts = observers.iter().map(|node| (node.name.clone(), 0));
        let poll_counts = Arc::new(Mutex::new(BTreeMap::from_iter(poll_counts)));
        let mut tasks = JoinSet::new();
        let started = Instant::now();

        for observer in observers {
            let client = self.clone();
            let target = link_key(observer);
            let name = observer.name.clone();
            let subjects: Vec<String> = subjects
                .iter()
                .map(|subject| (*subject).to_owned())
                .collect();
            let observations = observations.clone();
            let poll_counts = poll_counts.clone();

            tasks.spawn(async move {
                loop {
                    if let Some(rows) = client.query(target, AdminMessage::Nodes).await {
                        *poll_counts
                            .lock()
                            .unwrap_or_else(PoisonError::into_inner)
                            .entry(name.clone())
                            .or_default() += 1;

                        for subject in &subjects {
                            let row = rows.iter().find(|row| row.name == *subject);
                            let state = row.map_or("down", |row| row.state.as_str());
                            if state != "alive" {
                                let observation = FailureObservation {
                                    observer: name.clone(),
                                    subject: subject.clone(),
                                    state: state.to_owned(),
                                };
                                let mut observations =
                                    observations.lock().unwrap_or_else(PoisonError::into_inner);
                                observations.entry(observation).or_insert(started.elapsed());
                            }
                        }
                    }

                    tokio::time::sleep(POLL_INTERVAL * 4).await;
                }
            });
        }

        MembershipWatch {
            observations,
            poll_counts,
            tasks,
        }
    }
}

fn link_key(node: &Node) -> LinkKey {
    (
        node.address.parse().expect("valid socket address"),
        node.pid,
    )
}

/// Records that `observer` saw `subject` in a state other than alive.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FailureObservation {
    pub(crate) observer: String,
    pub(crate) subject: String,
    /// `suspect`, `unreachable`, or `down` when it was not listed.
    pub(crate) state: String,
}

/// Background membership polling that stops on drop.
#[derive(Debug)]
pub(crate) struct MembershipWatch {
    observations: Arc<Mutex<BTreeMap<FailureObservation, Duration>>>,
    poll_counts: Arc<Mutex<BTreeMap<String, u64>>>,
    tasks: JoinSet<()>,
}

impl MembershipWatch {
    /// Polls every observer a few more times, and returns each distinct observation with the time it
    /// first occurred.
    pub(crate) async fn finish(mut self) -> Vec<(FailureObservation, Duration)> {
        let poll_counts = || self.poll_counts.lock().unwrap().clone();
        let before = poll_counts();
        wait_until("every observer responds", WAIT_TIMEOUT, async || {
            let now = poll_counts();
            before.iter().all(|(name, count)| now[name] > count + 3)
        })
        .await;
        self.tasks.abort_all();

        let observations = self
            .observations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        observations
            .iter()
            .map(|(observation, first_observed)| (observation.clone(), *first_observed))
            .collect()
    }
}

/// Polls until `check` passes and returns the elapsed time. Panics with the last error after
/// `timeout`.
pub(crate) async fn wait_until_ok<F: Future<Output = Result<(), String>>>(
    description: &str,
    timeout: Duration,
    check: impl FnMut() -> F,
) -> Duration {
    wait_until_stable(description, timeout, Duration::ZERO, check).await
}

/// Polls until `check` has passed continuously for `stable_period`. Returns the time until that
/// period began.
pub(crate) async fn wait_until_stable<F: Future<Output = Result<(), String>>>(
    description: &str,
    timeout: Duration,
    stable_period: Duration,
    mut check: impl FnMut() -> F,
) -> Duration {
    let started = Instant::now();
    let mut ok_since: Option<Duration> = None;

    loop {
        match check().await {
            Ok(()) => {
                let since = *ok_since.get_or_insert(started.elapsed());
                if started.elapsed().saturating_sub(since) >= stable_period {
                    return since;
                }
            }
            Err(error) => {
                if let Some(since) = ok_since.take() {
                    eprintln!(
                        "{description}: passed at {since:?}, failed again at {:?}: {error}",
                        started.elapsed()
                    );
                }
                assert!(
                    started.elapsed() < timeout,
                    "timed out after {timeout:?} waiting until {description}: {error}"
                );
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
