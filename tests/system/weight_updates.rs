//! The `starling weights` commands. The simulation's scenarios cover the updates themselves.

use crate::support::fleet::{Fleet, MODEL};

#[tokio::test(flavor = "multi_thread")]
async fn weights_commands_wait_for_the_workers_and_report_a_failure() {
    let (fleet, _workers) = Fleet::start(&["a"]).await;
    let old = fleet.complete(MODEL).await;

    let checkpoint = fleet.write_files("one", "", "first");
    let update = ["weights", "update", MODEL, &checkpoint, "--all-at-once"];
    fleet.cli(&update).await;
    assert_eq!(fleet.complete(MODEL).await.version, 1);
    let writer = fleet.try_cli(&["writer"]).await.stdout;
    assert!(String::from_utf8_lossy(&writer).contains("is the writer"));

    let broken = fleet.write_files("two", "", "broken");
    let output = fleet.try_cli(&["weights", "update", MODEL, &broken]).await;
    assert_eq!(output.status.code(), Some(1), "{output:?}");

    fleet.cli(&["weights", "reset", MODEL]).await;
    assert_eq!(fleet.complete(MODEL).await, old);
}
