//! The messages that the CLI sends to a node's `admin` actor.

use serde::{Deserialize, Serialize};
use starling_actors::planner::launcher::command::{LauncherCommand, LauncherReport};
use starling_cluster::control::{RemoteMessage, Reply};
use starling_engine::simulated::faults::InjectedFault;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::health::Fingerprint;
use starling_records::RequestFilter;
use starling_records::usage::UsageQuery;
use starling_sdk::ActorInfo;

use super::key_rotation::{KeysRequest, KeysResponse};
use super::records::{ExplainResponse, RequestsResponse, UsageResponse};
use super::responses::{
    ActorRow, ActorsResponse, CachesResponse, InstanceRow, NodeRow, PlansResponse,
    QuarantineResponse, WorkersResponse,
};
use super::status::ClusterStatus;

/// A query or command for the cluster, which any node accepts. Workers are named `NODE/INDEX`.
#[derive(Serialize, Deserialize)]
pub enum AdminMessage {
    /// Summarizes the health of the cluster.
    Status(Reply<ClusterStatus>),
    /// Counts the requests that wait on the receiving node for a model or for another attempt.
    LocalQueue(Reply<u64>),
    /// Lists the cluster's members.
    Nodes(Reply<Vec<NodeRow>>),
    /// Lists the endpoint instances that are registered in service discovery.
    Instances(Reply<Vec<InstanceRow>>),
    /// Lists the actors of all nodes.
    Actors(Reply<ActorsResponse>),
    /// Lists the actors of the receiving node.
    LocalActors(Reply<Vec<ActorRow>>),
    /// Lists the keyed actors of a kind, or the one with a key.
    KeyedActors(String, Option<String>, Reply<Vec<ActorInfo>>),
    /// Explains the requests that had this ID.
    Explain(String, Reply<ExplainResponse>),
    /// Lists the newest requests that match the filter.
    Requests(RequestFilter, Reply<RequestsResponse>),
    /// Reports requests and tokens.
    Usage(UsageQuery, Reply<UsageResponse>),
    /// Returns the planner's status of every model.
    Plans(Reply<PlansResponse>),
    /// Returns the KV cache statistics of every worker.
    Caches(Reply<CachesResponse>),
    /// Returns the routers' view of every worker.
    Workers(Reply<WorkersResponse>),
    /// Sets a worker's role, and returns the previous one.
    SetRole(String, WorkerRole, Reply<WorkerRole>),
    /// Drains a worker, and returns its number of in-flight requests.
    Drain(String, Reply<u64>),
    /// Ends the drain of a worker.
    Undrain(String, Reply<()>),
    /// Injects a fault into a worker's simulated engine, and returns the previous fault.
    InjectFault(String, InjectedFault, Reply<InjectedFault>),
    /// Lists what is in quarantine.
    Quarantine(Reply<QuarantineResponse>),
    /// Ends the quarantine of one fingerprint or of all, and returns the entries.
    ClearQuarantine(Option<Fingerprint>, Reply<QuarantineResponse>),
    /// Lists or rotates the cluster keys.
    Keys(KeysRequest, Reply<KeysResponse>),
    /// Lists, starts or stops the workers of launchers.
    Launcher(LauncherCommand, Reply<LauncherReport>),
    /// Makes the receiving node's actor at this path panic. Returns whether the actor exists.
    Panic(String, Reply<bool>),
}

impl RemoteMessage for AdminMessage {
    const ACTOR: &'static str = "admin";
}
