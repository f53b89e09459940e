//! Recovery from killed and frozen workers.

use std::time::{Duration, Instant};

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, fixed_length_request, wait_until,
};
use crate::support::network::measurements::check_duration;

struct Fixture {
    cluster: Cluster,
    gateway: Node,
    w1: Node,
    w2: Node,
}

async fn start_cluster() -> Fixture {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let w1 = cluster
        .join("w1", &[&gateway.address], &["--http", "127.0.0.1:0"])
        .await;
    let w2 = cluster
        .join("w2", &[&gateway.address], &["--http", "127.0.0.1:0"])
        .await;
    let both_serving = async || {
        cluster.serving_workers("w1", &gateway).await
            + cluster.serving_workers("w2", &gateway).await
            == 2
    };
    wait_until("both workers are serving", WAIT_TIMEOUT, both_serving).await;
    Fixture {
        cluster,
        gateway,
        w1,
        w2,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_worker_fails_over_with_identical_output_and_rejoins() {
    let Fixture {
        cluster,
        gateway,
        mut w1,
        w2,
    } = start_cluster().await;
    let model = w2.model.clone();
    let mut streams = Vec::new();
    for n in 0..8 {
        let mut events = gateway
            .stream(&fixed_length_request(
                &model,
                &format!("{n}: tell me a long story"),
                600,
            ))
            .await;
        events.first_text().await;
        streams.push(events);
    }
    let affected_streams = w1.metric("starling_worker_sequences_running", "").await as usize;
    assert!(
        affected_streams > 0 && affected_streams < 8,
        "both workers should have streams, but w1 has {affected_streams} of 8"
    );
    let killed_at = Instant::now();
    w1.child.kill().await.unwrap();
    let (status, body) = gateway
        .chat(&chat_request(&model, "right after the kill", 4))
        .await;
    assert_eq!(
        status, 200,
        "a new request should succeed immediately: {body}"
    );
    let rest = futures::future::join_all(streams.into_iter().map(|events| events.read_to_end()));
    let removal = async {
        let absent = async || !cluster.lists_instances_of("w1", &gateway).await;
        wait_until(
            "the dead worker is removed from the directory",
            WAIT_TIMEOUT,
            absent,
        )
        .await;
        killed_at.elapsed()
    };
    let (outputs, removal_time) = tokio::join!(rest, removal);
    check_duration("removal of a killed worker", removal_time, 5.0);
    assert!(
        outputs
            .iter()
            .all(|output| output.error.is_none() && output.done && output.finish_reason.is_some()),
        "{outputs:?}"
    );
    let baseline = (0..8).map(async |n| {
        gateway
            .stream(&fixed_length_request(
                &model,
                &format!("{n}: tell me a long story"),
                600,
            ))
            .await
            .read_to_end()
            .await
            .text
    });
    for (output, baseline) in outputs
        .iter()
        .zip(futures::future::join_all(baseline).await)
    {
        // The first chunk was read before the kill, so `output` holds only the rest of the text.
        assert!(
            output.text.len() > 100 && baseline.ends_with(&output.text),
            "{:?} is not the end of {baseline:?}",
            output.text
        );
    }

    let restarted = cluster
        .join("w1", &[&gateway.address], &["--http", "127.0.0.1:0"])
        .await;
    let counter = std::sync::atomic::AtomicU32::new(0);
    let has_traffic = async || {
        let n = counter.fetch_add(4, std::sync::atomic::Ordering::Relaxed);
        let bodies: Vec<_> = (n..n + 4)
            .map(|n| chat_request(&model, &format!("{n} again"), 2))
            .collect();
        futures::future::join_all(bodies.iter().map(|body| gateway.chat(body))).await;
        restarted
            .metric("starling_worker_tokens_generated_total", "")
            .await
            > 0.0
    };
    let elapsed = wait_until("the restarted worker serves", WAIT_TIMEOUT, has_traffic).await;
    check_duration("first request on a restarted worker", elapsed, 2.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_worker_is_removed_and_rejoins_after_resuming() {
    let Fixture {
        cluster,
        gateway,
        w1,
        w2,
    } = start_cluster().await;

    w1.signal("STOP").await;
    let frozen_at = Instant::now();
    let unroutable = async || cluster.serving_workers("w1", &gateway).await == 0;
    let elapsed = wait_until(
        "the frozen worker is no longer routable",
        Duration::from_secs(12),
        unroutable,
    )
    .await;
    eprintln!("not routable after {elapsed:?}");

    let (status, body) = gateway.chat(&chat_request(&w2.model, "meanwhile", 4)).await;
    assert_eq!(status, 200, "{body}");

    // Stay frozen long enough for gossip to mark the member down.
    tokio::time::sleep(Duration::from_secs(12).saturating_sub(frozen_at.elapsed())).await;
    w1.signal("CONT").await;
    let thawed_at = Instant::now();

    for node in [&gateway, &w2, &w1] {
        let rejoined = async || {
            cluster.serving_workers("w1", node).await == 1
                && cluster.serving_workers("w2", node).await == 1
        };
        wait_until("every node sees both workers", WAIT_TIMEOUT, rejoined).await;
    }
    check_duration("rejoin of a thawed worker", thawed_at.elapsed(), 5.0);
}
