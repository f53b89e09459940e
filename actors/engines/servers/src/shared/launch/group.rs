//! The flags of an engine that spans machines, and what its ranks must agree on.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::command::{EngineCommand, SECRET_FLAGS};
use super::error::PlanError;
use super::settings::{LaunchSetting, LaunchSettings};

/// Flags that may differ between machines. `m` is Python's `-m`.
const LOCAL_FLAGS: &[&str] = &[
    "m",
    "host",
    "port",
    "config",
    "download-dir",
    "base-gpu-id",
    "kv-events-config",
    "mooncake-bootstrap-port",
    "disaggregation-ib-device",
];

/// How a kind of server joins ranks on several machines, beyond `--nnodes` and `--node-rank`.
#[derive(Debug)]
pub(crate) struct GroupFlags {
    /// The flags whose values change with each generation of a group.
    pub(crate) assigned: &'static [&'static str],
    /// Returns their arguments.
    pub(crate) rendezvous_args: fn(RankAssignment, &GroupPlan) -> String,
    /// Whether each machine can have an API server for its own data-parallel ranks.
    pub(crate) serves_local_ranks: bool,
    /// See [`GroupPlan::address_variables`].
    pub(crate) address_variables: &'static [&'static str],
}

/// The values of `--engine-group`, `--engine-group-size` and `--engine-group-rank`.
#[derive(Debug, Clone)]
pub struct GroupOptions {
    /// The name that all members have.
    pub name: String,
    /// The number of machines.
    pub size: u16,
    /// The only rank that this node may take.
    pub rank: Option<u16>,
}

/// What the members of a group must have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    /// The number of machines.
    pub size: u16,
    /// Digest of the model's name or path.
    pub model: u64,
    /// Digest of the engine's flags and of the settings that must not depend on the leader,
    /// without secrets.
    pub flags: u64,
}

/// A node's place in one generation of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RankAssignment {
    /// The index of the machine.
    pub rank: u16,
    /// The address at which rank 0 awaits the other ranks.
    pub rendezvous: SocketAddr,
}

/// How a node takes part in an engine group.
#[derive(Debug, Clone)]
pub struct GroupPlan {
    /// The name that all members have.
    pub name: String,
    /// What the members must have in common.
    pub spec: GroupSpec,
    /// The only rank that this node may take.
    pub rank: Option<u16>,
    /// Whether every member has whole data-parallel ranks, and runs a worker for each.
    pub has_local_ranks: bool,
    pub(crate) is_data_parallel: bool,
    flags: &'static GroupFlags,
}

impl GroupPlan {
    pub(crate) fn new(
        options: GroupOptions,
        group_flags: &'static GroupFlags,
        command: &EngineCommand,
        settings: &LaunchSettings,
    ) -> Result<Self, PlanError> {
        let GroupOptions { name, size, rank } = options;
        let flags = &command.flags;
        let mut assigned = ["nnodes", "node-rank"].iter().chain(group_flags.assigned);
        if let Some(flag) = assigned.find(|flag| flags.contains(flag)) {
            return Err(PlanError::GroupFlag(flag));
        }

        let shared_flags = flags.canonical(&[LOCAL_FLAGS, SECRET_FLAGS].concat());
        let role = settings.get(&LaunchSetting::WorkerRole);
        let shared_settings = [
            settings.get(&LaunchSetting::Engine),
            settings.get(&LaunchSetting::ServedModelName),
            settings.get(&LaunchSetting::NativeDisaggregation),
            role.filter(|role| *role != "both"),
        ];
        // An unrecognized script may still take `serve MODEL`.
        let after_serve = command.argv.iter().skip_while(|arg| *arg != "serve").nth(1);
        let model = command.model().or(after_serve.map(String::as_str));
        let model = model.filter(|model| !model.starts_with('-'));
        let spec = GroupSpec {
            size,
            model: digest(&json!(model)),
            flags: digest(&json!([shared_flags, shared_settings])),
        };

        let data_parallel_size = flags.value(&["data-parallel-size", "dp-size", "dp"]);
        let num_ranks = data_parallel_size.and_then(|count| count.parse::<u16>().ok());
        Ok(Self {
            has_local_ranks: group_flags.serves_local_ranks
                && num_ranks.is_some_and(|count| count.is_multiple_of(size)),
            name,
            spec,
            rank,
            is_data_parallel: data_parallel_size.is_some_and(|size| size != "1"),
            flags: group_flags,
        })
    }

    /// Keeps out the members whose engines do not load the KV connector.
    pub(crate) fn require_connector(&mut self) {
        self.spec.flags = digest(&json!([self.spec.flags, "connector"]));
    }

    /// Returns the arguments that make the engine run the assigned rank.
    pub fn rank_args(&self, assignment: RankAssignment) -> Vec<String> {
        let args = format!(
            "--nnodes {} --node-rank {} {}",
            self.spec.size,
            assignment.rank,
            (self.flags.rendezvous_args)(assignment, self)
        );
        args.split(' ').map(str::to_owned).collect()
    }

    /// Returns the variables that tell the engine its own address. By default it takes that of the
    /// default route, which the other ranks may be unable to reach.
    pub fn address_variables(&self) -> &'static [&'static str] {
        self.flags.address_variables
    }
}

/// Returns the first 64 bits of the value's SHA-256.
fn digest(value: &Value) -> u64 {
    let bytes = Sha256::digest(value.to_string());
    u64::from_be_bytes(std::array::from_fn(|index| bytes[index]))
}
