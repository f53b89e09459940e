//! Golden fixtures of the messages that spawn, monitor and address remote actors.

use starling_golden::{Fixtures, json};

use crate::actor::lifecycle::{ActorStatus, StopReason};
use crate::actor::outbox::WireMessage;
use crate::actor::spawn_protocol::SpawnRequest;

#[test]
fn actor_messages() {
    let spawn = |restart: &str| {
        json!({
            "factory": "a", "name": "b", "id": 1, "restart": restart, "args": [2],
            "owner": {"node": "c", "incarnation": 3, "actor": ["d", 4]},
        })
    };
    let status = json!({
        "starts": 1, "running": true, "terminated": false, "epoch": 2, "last_exited_epoch": 3,
        "failed": true, "stop_reason": "Requested",
    });
    let context = json!({"request": 1, "time_left": {"secs": 2, "nanos": 3}});

    Fixtures::check("sdk", |fixtures| {
        let requests = json!(["Permanent", "Transient", "Temporary"].map(spawn));
        fixtures.named::<Vec<SpawnRequest>>("spawn_requests", requests);
        fixtures.named::<ActorStatus>("actor_status", status);

        let reasons = json!([
            "OwnerExited",
            "NodeLeaving",
            "Finished",
            "Failed",
            "Unknown"
        ]);
        fixtures.named::<Vec<StopReason>>("stop_reasons", reasons);
        fixtures.named::<WireMessage>("message", json!({"context": context, "body": [4]}));
    });
}
