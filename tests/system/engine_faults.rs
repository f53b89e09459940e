//! Recovery from faults injected into simulated engines.

use std::process::Output;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, NO_MECHANISMS, Node, WAIT_TIMEOUT, chat_request, held_request,
    wait_until,
};

async fn run_fault_command(cluster: &Cluster, node: &Node, args: [&str; 2]) -> Output {
    let key = cluster.key_path();
    let subcommand = [
        "fault",
        args[0],
        args[1],
        "--node",
        &node.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    cluster.run(&subcommand).await
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_crash_and_rejection_fail_no_request() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("two", &["--workers", "2", HOLD_REQUESTS, NO_MECHANISMS])
        .await;
    wait_until("both workers are serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("two", &node).await == 2
    })
    .await;

    let open = async |n| {
        let mut events = node
            .stream(&held_request(&node.model, &format!("{n}: a story")))
            .await;
        events.first_text().await;
        events
    };
    let streams = futures::future::join_all((0..4).map(open)).await;

    assert_eq!(
        cluster.inject_fault(&node, "two/1", "crash").await,
        "two/1: changed from slow=100 to crash\n"
    );
    cluster.inject_fault(&node, "two/0", "none").await;
    let outputs =
        futures::future::join_all(streams.into_iter().map(|events| events.read_to_end())).await;
    assert!(
        outputs
            .iter()
            .all(|output| output.error.is_none() && output.done),
        "{outputs:?}"
    );

    wait_until("the worker is serving again", WAIT_TIMEOUT, async || {
        cluster.serving_workers("two", &node).await == 2
    })
    .await;

    // The crash fault clears itself after firing once.
    assert_eq!(
        cluster.inject_fault(&node, "two/0", "reject").await,
        "two/0: changed from none to reject\n"
    );
    for n in 0..6 {
        let (status, body) = node
            .chat(&chat_request(&node.model, &format!("{n}: hello"), 2))
            .await;
        assert_eq!(status, 200, "{body}");
    }

    assert_eq!(
        cluster.inject_fault(&node, "two/1", "slow=2").await,
        "two/1: changed from none to slow=2\n"
    );

    // Force the engines to emit the three UTF-8 bytes of the euro sign as separate tokens. They
    // must decode to one character.
    cluster
        .inject_fault(&node, "two/1", "output=158,224,105")
        .await;
    cluster
        .inject_fault(&node, "two/0", "output=158,224,105")
        .await;
    let (status, body) = node.chat(&chat_request(&node.model, "say it", 9)).await;
    assert_eq!(
        (status, &body["choices"][0]["message"]["content"]),
        (200, &"\u{20ac}".into()),
        "{body}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_fault_commands_report_correct_usage() {
    let cluster = Cluster::new().await;
    let node = cluster.up("three", &[]).await;

    for (args, code, expected) in [
        (["three/0", "slow=0"], 2, "slow=FACTOR"),
        (["three/0", "explode"], 2, "wrong-events"),
        (["three/7", "hang"], 1, "worker 7 does not exist"),
        (["three", "hang"], 1, "NODE/INDEX"),
    ] {
        let output = run_fault_command(&cluster, &node, args).await;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            output.status.code() == Some(code) && stderr.contains(expected),
            "{args:?}: {:?} {stderr}",
            output.status
        );
    }

    let rejected = cluster
        .run(&["up", "--engine", "embedded", "--fault", "hang"])
        .await;
    let stderr = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        !rejected.status.success() && stderr.contains("--engine simulated"),
        "{stderr}"
    );
}
