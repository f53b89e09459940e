//! Node name conflicts, wildcard binds, NAT and port forwarding.

use std::time::Duration;

use serde_json::Value;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, chat_request, wait_until};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::measurements::record_duration;
use crate::support::network::observer::{wait_until_ok, wait_until_stable};
use crate::support::network::port_forward::PortForwarder;
use crate::support::ports::free_addresses;

const GATEWAY_ARGS: &[&str] = &["--role", "router,gateway"];
const STABLE_PERIOD: Duration = Duration::from_secs(2);

async fn wait_for_exit(node: &mut Node) -> Option<i32> {
    tokio::time::timeout(WAIT_TIMEOUT, node.child.wait())
        .await
        .expect("the process should exit")
        .unwrap()
        .code()
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicate_node_name_is_rejected_without_affecting_the_original() {
    let net = NetworkCluster::new(4).await;
    let gateway = net.start(0, "g", &[], GATEWAY_ARGS).await;
    let w1 = net.start(1, "w1", &[0], &[]).await;
    let all = [&gateway, &w1];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &["g", "w1"])
    })
    .await;

    let watch = net.observer.watch(&all, &["g", "w1"]);
    let (code, log) = net
        .launch(2, "copy", &[0], &["--name", "w1"])
        .try_ready()
        .await
        .expect_err("a duplicate node name should be rejected");
    assert_eq!(code, Some(1), "{log}");
    assert!(
        log.contains("--name") && log.contains(&net.host(1).mesh_address()),
        "the error should name the existing node's address: {log}"
    );

    assert_eq!(
        watch.finish().await,
        [],
        "the original node should stay alive"
    );
    let (status, body) = gateway.chat(&chat_request(&w1.model, "hello", 4)).await;
    assert_eq!(status, 200, "{body}");
    wait_until(
        "the original node logs the conflict",
        WAIT_TIMEOUT,
        async || w1.log_tail().contains(&net.host(2).ip.to_string()),
    )
    .await;

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn name_conflict_after_partition_heals_leaves_one_node() {
    let net = NetworkCluster::new(4).await;
    let g1 = net.start(0, "g1", &[], GATEWAY_ARGS).await;
    let g2 = net.start(1, "g2", &[0], GATEWAY_ARGS).await;
    let gateways = [&g1, &g2];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&gateways, &["g1", "g2"])
    })
    .await;

    // Start a node named `w1` on each side of a partition, so that the names conflict when it
    // heals.
    net.partition(&[0, 2], &[1, 3]);
    let mut left = net.start(2, "here", &[0], &["--name", "w1"]).await;
    let mut right = net.start(3, "there", &[1], &["--name", "w1"]).await;
    let first = [&g1, &left];
    wait_until_ok("w1 on one side", WAIT_TIMEOUT, || {
        net.observer.check_membership(&first, &["g1", "w1"])
    })
    .await;
    let second = [&g2, &right];
    wait_until_ok("w1 on the other side", WAIT_TIMEOUT, || {
        net.observer.check_membership(&second, &["g2", "w1"])
    })
    .await;

    net.heal();
    let exit = tokio::select! {
        code = wait_for_exit(&mut left) => (code, 0),
        code = wait_for_exit(&mut right) => (code, 1),
    };
    let (loser, survivor) = if exit.1 == 0 {
        (&left, &right)
    } else {
        (&right, &left)
    };

    assert_eq!(exit.0, Some(1), "{}", loser.log_tail());
    assert!(
        loser.log_tail().contains("--name"),
        "the exiting node should log the conflict: {}",
        loser.log_tail()
    );

    let remaining = [&g1, &g2, survivor];
    let elapsed = wait_until_stable(
        "exactly one w1 remains",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || {
            net.observer
                .check_membership(&remaining, &["g1", "g2", "w1"])
        },
    )
    .await;
    record_duration("convergence after a name conflict", elapsed, 15.0);

    for gateway in gateways {
        let (status, body) = gateway
            .chat(&chat_request(&survivor.model, "hello", 4))
            .await;
        assert_eq!(status, 200, "{body}");
    }

    let address = loser.address.clone();
    wait_until("the survivor logs the conflict", WAIT_TIMEOUT, async || {
        survivor.log_tail().contains(&address)
    })
    .await;

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_joins_with_the_same_name_leave_one_node() {
    let net = NetworkCluster::new(4).await;
    let g1 = net.start(0, "g1", &[], GATEWAY_ARGS).await;
    let g2 = net.start(1, "g2", &[0], GATEWAY_ARGS).await;
    wait_until_ok("membership converges", WAIT_TIMEOUT, async || {
        net.observer
            .check_membership(&[&g1, &g2], &["g1", "g2"])
            .await
    })
    .await;

    let left = net.launch(2, "here", &[0], &["--name", "w1"]);
    let right = net.launch(3, "there", &[1], &["--name", "w1"]);
    let (left, right) = tokio::join!(left.try_ready(), right.try_ready());

    let mut ready: Vec<Node> = Vec::new();
    for outcome in [left, right] {
        match outcome {
            Ok(node) => ready.push(node),
            Err((code, log)) => {
                assert_eq!(code, Some(1), "{log}");
                assert!(log.contains("--name"), "{log}");
            }
        }
    }
    assert!(!ready.is_empty(), "both nodes were rejected");

    if let [a, b] = &mut ready[..] {
        let code =
            tokio::select! { code = wait_for_exit(a) => code, code = wait_for_exit(b) => code };
        assert_eq!(code, Some(1));
        let exited_index = ready
            .iter_mut()
            .position(|node| node.child.try_wait().unwrap().is_some())
            .unwrap();
        let exited = ready.remove(exited_index);
        assert!(
            exited.log_tail().contains("--name"),
            "{}",
            exited.log_tail()
        );
    }

    let remaining = [&g1, &g2, &ready[0]];
    wait_until_stable(
        "exactly one w1 remains",
        WAIT_TIMEOUT,
        STABLE_PERIOD,
        || {
            net.observer
                .check_membership(&remaining, &["g1", "g2", "w1"])
        },
    )
    .await;

    let (status, body) = g1.chat(&chat_request(&ready[0].model, "hello", 4)).await;
    assert_eq!(status, 200, "{body}");
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn wildcard_bind_advertises_a_routable_address_or_fails() {
    let net = NetworkCluster::new(3).await;
    let gateway = net
        .start(
            0,
            "g",
            &[],
            &["--role", "router,gateway", "--bind", "0.0.0.0:7400"],
        )
        .await;
    assert_eq!(gateway.address, net.host(0).mesh_address());

    let worker = net.start(1, "w", &[0], &["--bind", "0.0.0.0:0"]).await;
    assert!(
        worker.address.starts_with(&format!("{}:", net.host(1).ip)),
        "{}",
        worker.address
    );

    wait_until_ok("membership converges", WAIT_TIMEOUT, async || {
        net.observer
            .check_membership(&[&gateway, &worker], &["g", "w"])
            .await
    })
    .await;
    let is_serving = async || {
        gateway
            .chat(&chat_request(&worker.model, "hello", 4))
            .await
            .0
            == 200
    };
    wait_until("the worker is serving", WAIT_TIMEOUT, is_serving).await;

    // Leave machine 2 with only loopback, so that a wildcard bind has no address to advertise.
    net.disconnect(2);
    for args in [vec!["--bind", "0.0.0.0:7400"], vec!["--bind", "[::]:7400"]] {
        let args: Vec<&str> = args.into_iter().chain(["--http", "127.0.0.1:0"]).collect();
        let (code, log) = net
            .launch(2, "alone", &[], &args)
            .try_ready()
            .await
            .expect_err("startup should fail without a routable address");
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains("--advertise"), "{log}");
    }

    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_nat_is_reachable_at_its_advertised_address() {
    let net = NetworkCluster::new(4).await;
    let gateway = net.start(0, "g", &[], GATEWAY_ARGS).await;
    let outer = format!("{}:7400", net.add_nat(1, 7500, 7400));
    let inner = format!("{}:7500", net.host(1).ip);
    let nat_args = ["--bind", &inner, "--advertise", &outer, "--http", "none"];
    let worker = net.start(1, "w", &[0], &nat_args).await;
    assert_eq!(worker.address, outer);

    // The router joins through the external address only.
    let router = net
        .launch_with_seed_addresses(2, "r", &[&outer], &["--role", "router"])
        .ready()
        .await;
    let all = [&gateway, &worker, &router];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &["g", "r", "w"])
    })
    .await;
    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, 7)
    })
    .await;

    let rows = net.observer.nodes(&router).await.unwrap();
    assert!(
        rows.iter()
            .any(|row| row.name == "w" && row.address == outer),
        "{rows:?}"
    );

    for n in 0..6 {
        let (status, body) = gateway
            .chat(&chat_request(
                &worker.model,
                &format!("{n} through the wall"),
                4,
            ))
            .await;
        assert_eq!(status, 200, "{body}");
    }

    let key = net.cluster.key_path();
    let args = [
        "actors",
        "--json",
        "--node",
        &gateway.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    let out = net.run(0, &args).await;
    let actors: Value = serde_json::from_slice(&out.stdout).unwrap();

    let actor_count = |name: &str| {
        actors["actors"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|row| row["node"] == name)
            .count()
    };
    assert!(
        actor_count("w") > 5
            && actor_count("r") > 5
            && actors["missing"].as_array().unwrap().is_empty(),
        "{actors}"
    );

    let watch = net.observer.watch(&all, &["g", "r", "w"]);
    tokio::time::sleep(STABLE_PERIOD).await;
    assert_eq!(watch.finish().await, []);
    net.finish();
}

#[tokio::test(flavor = "multi_thread")]
async fn node_behind_port_forward_is_reachable_at_its_advertised_address() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", GATEWAY_ARGS).await;

    let [inner] = free_addresses();
    let forward = PortForwarder::start(inner).await;
    let bind = inner.to_string();
    let advertise = forward.address.to_string();
    let worker = cluster
        .join(
            "w",
            &[&gateway.address],
            &["--bind", &bind, "--advertise", &advertise],
        )
        .await;
    assert_eq!(worker.address, advertise);

    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w", &gateway).await == 1
    })
    .await;
    let (status, body) = gateway.chat(&chat_request(&worker.model, "hello", 4)).await;
    assert_eq!(status, 200, "{body}");

    wait_until("TCP and UDP are forwarded", WAIT_TIMEOUT, async || {
        let (connections, datagrams) = forward.forwarded_counts();
        connections > 0 && datagrams > 0
    })
    .await;
}
