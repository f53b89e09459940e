//! Direct transfers: a prefill worker's blocks go from its engine's memory to the decode worker's.
//!
//! The decode engine allocates its blocks first. The [`receiver`] then asks the [`sender`] to
//! prefill, and fetches each chunk's blocks while the next is computed. The copies run in one
//! [`device_actor`] per GPU, over a [`path`] that has passed a pattern test. [`path_table`] keeps
//! a path to each peer; without one, the blocks are staged through the host caches. [`pool`] adapts
//! the engines that run in this process.
//!
//! A transfer counts only if the sender confirms at the end that it held every block until it had
//! been fetched. Otherwise the decode engine discards all of them and computes the prompt.

pub mod check;
mod device_actor;
mod devices;
mod host_check;
mod path;
mod path_table;
pub(crate) mod pool;
mod receiver;
mod sender;
mod wire;

use std::sync::Arc;

pub(crate) use device_actor::DeviceActors;
use device_actor::DeviceAssignment;
pub(crate) use path_table::{DirectRoute, PathTable};
pub(crate) use sender::DirectSender;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{TaskOwner, TaskSpawner};
use starling_ids::WorkerId;
use starling_kv_transport::EngineCache;
pub(crate) use wire::DirectRequest;

use crate::handle_slot::{HandleSlot, SlotGuard};

/// Limit on the connections and outbound transfers of one engine.
const MAX_TASKS: usize = 4_096;

/// The direct transfers of one connection to an engine.
pub(crate) struct DirectTransfers {
    pub(crate) cache: Arc<EngineCache>,
    pub(crate) sender: DirectSender,
    pub(crate) paths: Arc<PathTable>,
    /// Its tasks are aborted when the engine disconnects.
    pub(crate) tasks: TaskSpawner,
}

/// Dropping this ends the transfers, and makes the node and its peers unmap the engine's memory.
pub(crate) struct DirectTransfersGuard {
    _slot: SlotGuard<DirectTransfers>,
    _tasks: TaskOwner,
    _devices: DeviceAssignment,
}

impl DirectTransfers {
    /// Starts transfers for `cache` and installs them in `slot`.
    pub(crate) fn start(
        mesh: &Mesh,
        worker: &WorkerId,
        actors: &Arc<DeviceActors>,
        cache: Arc<EngineCache>,
        slot: &Arc<HandleSlot<Self>>,
    ) -> DirectTransfersGuard {
        let allowed = actors.usable_paths();
        let tasks = TaskOwner::isolated(MAX_TASKS);
        let assignment = actors.assign(cache, &tasks.spawner());
        let devices = assignment.devices.clone();
        let paths = PathTable::new(mesh, &devices, &allowed, tasks.spawner());
        tasks
            .spawner()
            .spawn(paths.clone().connect_eagerly(worker.clone()));

        let transfers = Self {
            cache: devices.cache.clone(),
            sender: DirectSender::new(devices),
            paths,
            tasks: tasks.spawner(),
        };
        DirectTransfersGuard {
            _slot: slot.install(Arc::new(transfers)),
            _tasks: tasks,
            _devices: assignment,
        }
    }
}
