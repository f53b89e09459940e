//! Golden fixtures of the messages that write, read and copy stored responses.

use crate::{LogError, ResponseId};
use starling_golden::{Fixtures, Json, json};

use super::{actor, catch_up, repair, responder};

fn entries() -> Json {
    json!([
        {"Begin": [{"node": "a", "incarnation": 1}, 2]},
        {"Chunk": ["Request", [3]]}, {"Value": ["Progress", [4]]},
        {"Value": ["InputItem", [5]]}, {"Value": ["OutputItem", [6]]},
        {"Value": ["Event", [7]]}, {"Value": ["Document", [8]]},
        "Commit", "End", "Deleted", "Summary", {"Skip": {"len": 19, "hash": 20}},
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

        let requests = json!([
            [id, "Head"], [id, {"Export": head("Ended")}], [id, {"Apply": batch}],
            [id, {"AddCopy": batch}], [id, {"MoveLastCopy": batch}], [id, "CheckErasure"],
            [id, {"EnlistWithCopy": [{"tenant": "f", "expires_in": {"secs": 21, "nanos": 22}}, batch]}],
            [id, {"AdoptInput": {"prefixes": [position], "min_free_bytes": 23}}],
        ]);
        let message = |purpose| json!({"purpose": purpose, "requests": requests});
        let messages = json!([message("Request"), message("Repair")]);
        fixtures.named::<Vec<responder::Message>>("replica_messages", messages);
        let reply = json!({"head": head("Deleted"), "exported": batch, "error": "Full"});
        fixtures.named::<responder::Reply>("replica_reply", reply);

        fixtures.named::<repair::Host>("catch_up_request", json!(["e", 17]));
        let replies = json!(["Done", {"Running": 18}]);
        fixtures.named::<Vec<catch_up::Supply>>("catch_up_replies", replies);
    });
}

#[test]
fn vote_messages() {
    let id = json!(ResponseId::parse(&format!("resp_{}", "01".repeat(24))).unwrap());
    let voter = json!({"node": "a", "address": "127.0.0.1:2", "token": 3, "session": 12});
    let decision = |outcome| json!({"version": 4, "voters": [voter], "outcome": outcome});
    let ballot = json!({"round": 5, "proposer": 6});
    let proposal = json!({"ballot": ballot, "decision": decision(json!("Deleted"))});
    let retention = json!({"tenant": "b", "expires_in": {"secs": 7, "nanos": 8}});
    let undecided = decision(json!("Undecided"));
    let vote = |phase| json!([id, {"Vote": {"decided": undecided, "phase": phase}}]);

    Fixtures::check("response_votes", |fixtures| {
        let requests = json!([
            [id, "Inspect"],
            [id, {"Enlist": retention}],
            vote(json!("Learn")),
            vote(json!({"Prepare": ballot})),
            vote(json!({"Accept": proposal})),
        ]);
        let message = json!({"purpose": "Creation", "requests": requests});
        fixtures.named::<responder::Message>("message", message);

        let ended = decision(json!({"Ended": {"len": 9, "hash": 10}}));
        let acceptor = json!({"token": 11, "session": 13, "decided": ended, "promised": ballot, "accepted": proposal});
        fixtures.named::<responder::Reply>("reply", json!({"acceptor": [acceptor, retention]}));
    });
}
