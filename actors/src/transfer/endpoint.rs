//! One cache's side of all its transfers.

use std::sync::Arc;

use starling_cluster::supervision::{TaskOwner, TaskSpawner};
use starling_kv_transport::EngineCache;

use super::device_actor::{DeviceActors, DeviceAssignment};
use super::path::table::PathTable;
use super::sender::Sender;
use super::wire::TransferPeer;

/// Limit on the connections and outbound transfers of one cache.
const MAX_TASKS: usize = 4_096;

/// The transfers of a pool, or of one connection to an engine.
pub(crate) struct CacheEndpoint {
    pub(crate) cache: Arc<EngineCache>,
    pub(crate) sender: Sender,
    pub(crate) paths: Arc<PathTable>,
    /// Its tasks are aborted with the [`EndpointGuard`].
    pub(crate) tasks: TaskSpawner,
}

/// Dropping this ends the transfers, and makes the node and its peers unmap the cache.
pub(crate) struct EndpointGuard {
    _tasks: TaskOwner,
    _devices: DeviceAssignment,
}

impl CacheEndpoint {
    /// Has `actors` serve `cache`, which belongs to the worker `local`.
    pub(crate) fn start(
        local: TransferPeer,
        actors: &Arc<DeviceActors>,
        cache: Arc<EngineCache>,
    ) -> (Arc<Self>, EndpointGuard) {
        let tasks = TaskOwner::isolated(MAX_TASKS);
        let assignment = actors.assign(cache.clone(), &tasks.spawner());
        let paths = PathTable::new(
            &actors.agent.mesh,
            local,
            &assignment.devices,
            tasks.spawner(),
        );
        // Routers plan a direct transfer only once its path has been measured.
        if cache.pool.is_none() {
            tasks.spawner().spawn(paths.clone().connect_eagerly());
        }

        let endpoint = Self {
            cache,
            sender: Sender::new(&actors.agent, &assignment.devices),
            paths,
            tasks: tasks.spawner(),
        };
        let guard = EndpointGuard {
            _tasks: tasks,
            _devices: assignment,
        };
        (Arc::new(endpoint), guard)
    }
}
