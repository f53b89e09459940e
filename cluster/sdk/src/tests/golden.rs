//! Golden fixtures of the messages to remote actors, keyed actors and launchers.

use starling_golden::{Fixtures, json};

use crate::actor::spawned::lifecycle::{ActorStatus, StopReason};
use crate::actor::spawned::outbox::WireMessage;
use crate::actor::spawned::protocol::SpawnerMessage;
use crate::keyed::protocol::KeyedRequest;
use crate::{LauncherRequest, LauncherStatus};

#[test]
fn actor_messages() {
    let spawn = |restart: &str| {
        json!({"Spawn": [{
            "factory": "a", "name": "b", "id": 1, "restart": restart, "args": [2],
            "owner": {"node": "c", "incarnation": 3, "actor": ["d", 4]},
        }, null]})
    };
    let status = |state| json!({"starts": 1, "epoch": 2, "last_exited_epoch": 3, "state": state});
    let states = [
        json!("Running"),
        json!({"Exited": "Failed"}),
        json!({"Stopping": "Requested"}),
        json!({"Terminated": "Requested"}),
    ];
    let context = json!({"request": 1, "time_left": {"secs": 2, "nanos": 3}});

    Fixtures::check("sdk", |fixtures| {
        let mut messages = Vec::from(["Permanent", "Transient", "Temporary"].map(spawn));
        messages.push(json!({"Stop": ["e", null]}));
        fixtures.named::<Vec<SpawnerMessage>>("spawner_messages", json!(messages));
        fixtures.named::<Vec<ActorStatus>>("actor_statuses", json!(states.map(status)));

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

#[test]
fn keyed_actor_messages() {
    let selector = json!({"terms": [{"key": "b", "values": ["c"], "negated": true}]});
    let request = |mode: &str| json!({"key": "a", "selector": selector, "mode": mode, "body": [1]});

    Fixtures::check("keyed_actors", |fixtures| {
        let requests = json!(["Call", "Stream", "Send"].map(request));
        fixtures.named::<Vec<KeyedRequest>>("requests", requests);
    });
}

#[test]
fn launcher_messages() {
    let requests = json!(["Status", {"Start": {"profile": "a", "id": 1}}, {"Stop": "b"}]);
    let worker =
        |state| json!({"id": 2, "node": "c", "launcher": "d", "profile": "e", "state": state});
    let states = [
        json!("Starting"),
        json!("Ready"),
        json!("Stopping"),
        json!({"Failed": "f"}),
    ];
    let status = json!({
        "node": "g", "labels": {"h": "i"}, "workers": states.map(worker),
        "profiles": [{"name": "j", "model": "k", "role": "both", "available": 3}],
    });

    Fixtures::check("launcher", |fixtures| {
        fixtures.named::<Vec<LauncherRequest>>("requests", requests);
        fixtures.named::<LauncherStatus>("status", status);
    });
}
