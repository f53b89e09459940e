//! Requests and cluster-wide queries before a frozen node is declared down.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, join_all, select};
use starling::admin::{ActorsResponse, AdminMessage, ClusterHealth, ClusterStatus};
use tokio::time::{Instant, sleep};

use super::client::{chat_request, fixed_length_request};
use super::harness::{MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const MAX_LATENCY: Duration = Duration::from_secs(5);

#[test]
fn frozen_router_delays_no_request_by_more_than_five_seconds() {
    simulate(async |cluster| {
        let gateway = cluster.up("gw", &["--role", "gateway"]).await;
        let seeds = [gateway.address.as_str()];
        let routers = [
            cluster.join("r1", &seeds, &["--role", "router"]).await,
            cluster.join("r2", &seeds, &["--role", "router"]).await,
        ];
        let _worker = cluster.join("w", &seeds, &[]).await;
        gateway.wait_for_workers("w", 1).await;

        for router in &routers {
            router.freeze();
            for n in 0..4 {
                let sent_at = Instant::now();
                let request = chat_request(MODEL, &format!("{n} {} is frozen", router.name), 2);
                let (status, body) = gateway.chat(&request).await;
                assert_eq!(status, 200, "{body}");
                assert!(sent_at.elapsed() <= MAX_LATENCY, "{:?}", sent_at.elapsed());
            }

            router.resume();
            wait_until("the router is back", WAIT_TIMEOUT, async || {
                let nodes = gateway.inspect("nodes").await;
                let mut rows = nodes.as_array().unwrap().iter();
                rows.any(|row| row["name"] == router.name && row["state"] == "alive")
            })
            .await;
        }
    });
}

#[test]
fn queued_requests_stay_with_a_live_router_and_leave_a_frozen_one() {
    simulate(async |cluster| {
        let gateway = cluster.up("gw", &["--role", "gateway"]).await;
        let seeds = [gateway.address.as_str()];
        let mut routers = [
            cluster.join("r1", &seeds, &["--role", "router"]).await,
            cluster.join("r2", &seeds, &["--role", "router"]).await,
        ];
        // A request takes over a minute.
        let timing = cluster.write_file("timing.toml", "speedup = 0.01\n");
        let flags = ["--timing", &timing, "--max-num-seqs", "1"];
        let _worker = cluster.join("w", &seeds, &flags).await;
        gateway.wait_for_workers("w", 1).await;

        let requests = join_all((0..4).map(async |index| {
            let body = fixed_length_request(MODEL, &format!("story {index}"), 100);
            gateway.chat(&body).await
        }));
        let check = async {
            let count_submitted = |node: &Node| node.metric("starling_router_decisions_total", "");
            let count_queued = |node: &Node| node.metric("starling_router_queue_depth", "");
            // Longer than a stream may stay silent.
            sleep(Duration::from_secs(40)).await;
            routers.sort_by_key(|router| count_queued(router) == 0.0);
            let [owner, other] = &routers;
            let num_queued = count_queued(owner);
            assert!(num_queued > 0.0);
            assert_eq!([owner, other].map(count_submitted), [4.0, 0.0]);

            owner.freeze();
            sleep(Duration::from_secs(10)).await;
            assert_eq!(count_submitted(other), num_queued);
        };

        if let Either::Left((responses, _)) = select(requests, pin!(check)).await {
            panic!("the requests did not wait: {responses:?}");
        }
    });
}

#[test]
fn actor_listing_reports_a_frozen_member_as_missing() {
    simulate(async |cluster| {
        let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
        let worker = cluster.join("w", &[&gateway.address], &[]).await;
        gateway.wait_for_workers("w", 1).await;
        let listing: ActorsResponse = gateway.admin(AdminMessage::Actors).await;
        assert_eq!(listing.missing, []);

        worker.freeze();
        let sent_at = Instant::now();
        let listing: ActorsResponse = gateway.admin(AdminMessage::Actors).await;

        assert!(sent_at.elapsed() <= MAX_LATENCY, "{:?}", sent_at.elapsed());
        let missing = listing.missing.iter().map(|failure| &failure.node);
        assert_eq!(Vec::from_iter(missing), ["w"]);
    });
}

#[test]
fn status_with_a_frozen_router_is_degraded_and_leaves_the_load_unknown() {
    simulate(async |cluster| {
        let node = cluster.up("g", &["--role", "gateway,worker"]).await;
        let router = cluster
            .join("r", &[&node.address], &["--role", "router"])
            .await;
        let read_status = async || node.admin::<ClusterStatus>(AdminMessage::Status).await;
        wait_until("the cluster is healthy", WAIT_TIMEOUT, async || {
            read_status().await.health == ClusterHealth::Healthy
        })
        .await;

        router.freeze();
        let status = read_status().await;

        assert_eq!(status.health, ClusterHealth::Degraded);
        let mut problems = status.problems.iter();
        assert!(
            problems.any(|row| row.name == "r"
                && row.state == "unresponsive"
                && !row.reason.is_empty()),
            "{status:?}"
        );
        assert_eq!(status.models[0].serving, 2);
        assert!(status.router_queue.is_none() && status.models[0].running.is_none());
    });
}
