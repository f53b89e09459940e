//! What launchers and their workers publish in service discovery.

use starling_ids::ModelId;
use starling_protocol::disagg::WorkerRole;

use crate::config::WorkerProfile;

/// The node label of a launched worker that names its launcher's node.
pub(super) const LAUNCHER: &str = "launcher";

/// Returns the label by which a launcher offers a profile.
pub(super) fn offer(name: &str, profile: &WorkerProfile) -> (String, String) {
    (
        format!("profile.{name}"),
        offer_value(&profile.model, profile.role),
    )
}

pub(super) fn offer_value(model: &ModelId, role: WorkerRole) -> String {
    format!("{role}:{model}")
}
