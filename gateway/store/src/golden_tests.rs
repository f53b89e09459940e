//! Golden fixtures of the messages that write, read and copy stored responses.

use starling_gateway::responses::store::{LogError, ResponseId};
use starling_golden::{Fixtures, Json, json};

use super::{actor, replicas, voting};

fn entries() -> Json {
    json!([
        {"Begin": [{"node": "a", "incarnation": 1}, 2]},
        {"Chunk": ["Request", [3]]}, {"Value": ["Frames", [4]]},
        {"Value": ["InputItem", [5]]}, {"Value": ["OutputItem", [6]]},
        {"Value": ["Event", [7]]}, {"Value": ["Document", [8]]},
        "Commit", "End", "Deleted",
    ])
}

#[test]
fn response_messages() {
    let id = json!(ResponseId::parse(&format!("resp_{}", "09".repeat(24))).unwrap());
    let position = json!({"len": 10, "hash": 11});
    let head = |state| json!({"state": state, "position": position});
    let write = |operation| json!({"Write": {"tenant": "b", "operation": operation}});
    let read = |selection| json!({"Read": {"tenant": "c", "selection": selection, "after": position, "follows": true}});
    let page = json!({"entries": entries(), "next": position, "has_more": true, "is_ended": false});
    let batch = json!({
        "id": id, "tenant": "d", "after": position, "entries": entries(), "final_size": 12,
        "expires_in": {"secs": 13, "nanos": 14}, "replaces": head("Open"),
    });

    Fixtures::check("responses", |fixtures| {
        let requests = json!([
            write(json!({"Append": {"after": position, "entries": entries(), "final_size": 15}})),
            write(json!({"Claim": "Commit"})),
            write(json!("Delete")),
            read(json!({"Only": "Event"})),
            read(json!("Conversation")),
            read(json!({"Item": 16})),
            read(json!("All")),
        ]);
        fixtures.named::<Vec<actor::Request>>("actor_requests", requests);
        let replies = json!([{"Written": position}, "Streamed", {"Page": page}]);
        fixtures.named::<Vec<actor::Reply>>("actor_replies", replies);
        let errors = json!(["NotFound", "Conflict", "Full", "Unreachable"]);
        fixtures.named::<Vec<LogError>>("errors", errors);

        let requests =
            json!([{"Head": id}, {"Export": [id, head("Ended")]}, {"Apply": [id, batch]}]);
        fixtures.named::<Vec<replicas::Request>>("replica_requests", requests);
        let reply = json!({"head": head("Deleted"), "exported": batch, "error": "Full"});
        fixtures.named::<replicas::Reply>("replica_reply", reply);
    });
}

#[test]
fn vote_messages() {
    let id = json!(ResponseId::parse(&format!("resp_{}", "01".repeat(24))).unwrap());
    let voter = json!({"node": "a", "address": "127.0.0.1:2", "token": 3});
    let decision = |outcome| json!({"version": 4, "voters": [voter], "outcome": outcome});
    let ballot = json!({"round": 5, "proposer": 6});
    let proposal = json!({"ballot": ballot, "decision": decision(json!("Deleted"))});
    let retention = json!({"tenant": "b", "expires_in": {"secs": 7, "nanos": 8}});
    let undecided = decision(json!("Undecided"));
    let vote = |phase| json!({"Vote": [id, {"decided": undecided, "phase": phase}]});

    Fixtures::check("response_votes", |fixtures| {
        let requests = json!([
            {"Inspect": id},
            {"Enlist": [id, retention]},
            vote(json!("Learn")),
            vote(json!({"Prepare": ballot})),
            vote(json!({"Accept": proposal})),
        ]);
        fixtures.named::<Vec<voting::Request>>("requests", requests);

        let ended = decision(json!({"Ended": {"len": 9, "hash": 10}}));
        let acceptor =
            json!({"token": 11, "decided": ended, "promised": ballot, "accepted": proposal});
        fixtures.named::<voting::Reply>("reply", json!([acceptor, retention]));
    });
}
