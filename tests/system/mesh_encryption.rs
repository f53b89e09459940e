//! Wire encryption and isolation of nodes with a different cluster key.

use crate::support::harness::{WAIT_TIMEOUT, chat_request};
use crate::support::network::cluster::NetworkCluster;
use crate::support::network::observer::wait_until_ok;

#[tokio::test(flavor = "multi_thread")]
async fn traffic_is_encrypted_and_node_with_wrong_key_is_isolated() {
    let net = NetworkCluster::new(4).await;
    net.fabric.with_state(|state| state.capture = true);

    let gateway = net
        .start(0, "heron-gateway", &[], &["--role", "router,gateway"])
        .await;
    let w1 = net
        .start(
            1,
            "egret-worker",
            &[0],
            &["--served-model-name", "ibis-model"],
        )
        .await;
    let mut w2 = net
        .start(
            2,
            "stork-worker",
            &[0],
            &["--served-model-name", "ibis-model"],
        )
        .await;

    let names = ["egret-worker", "heron-gateway", "stork-worker"];
    let all = [&gateway, &w1, &w2];
    wait_until_ok("membership converges", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;
    wait_until_ok("the directory converges", WAIT_TIMEOUT, || {
        net.observer.check_instances(&all, 7)
    })
    .await;

    for n in 0..4 {
        let (status, body) = gateway
            .chat(&chat_request(
                "ibis-model",
                &format!("{n} the secret cormorant"),
                8,
            ))
            .await;
        assert_eq!(status, 200, "{body}");
    }

    let other_key = net.cluster.path().join("other.key");
    let keygen = net
        .cluster
        .run(&["keys", "new", other_key.to_str().unwrap()])
        .await;
    assert!(keygen.status.success());

    let watch = net.observer.watch(&all, &names);
    let args = ["--key-file", other_key.to_str().unwrap()];
    let outsider = net.launch(3, "bittern-stranger", &[0, 1, 2], &args);
    let (code, log) = outsider.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1), "{log}");
    assert!(!names.iter().any(|name| log.contains(name)), "{log}");

    assert_eq!(watch.finish().await, [], "all members should stay alive");
    wait_until_ok("no member lists the outsider", WAIT_TIMEOUT, || {
        net.observer.check_membership(&all, &names)
    })
    .await;

    w2.signal("TERM").await;
    tokio::time::timeout(WAIT_TIMEOUT, w2.child.wait())
        .await
        .expect("the process should exit")
        .unwrap();
    let remaining = [&gateway, &w1];
    wait_until_ok("the graceful leave propagates", WAIT_TIMEOUT, || {
        net.observer.check_membership(&remaining, &names[..2])
    })
    .await;

    let stats = net.finish();
    assert!(
        stats.captured.len() > 50_000,
        "only {} bytes were captured",
        stats.captured.len()
    );

    // Shorter strings would occur in the ciphertext by chance.
    let secrets = [
        "heron-",
        "egret-",
        "stork-",
        "ibis-model",
        "bittern",
        "cormorant",
        "worker-0",
        "gateway",
    ];
    for secret in secrets {
        let offset = stats
            .captured
            .windows(secret.len())
            .position(|window| window.eq_ignore_ascii_case(secret.as_bytes()));
        let context = offset.map(|offset| {
            let context =
                &stats.captured[offset.saturating_sub(40)..(offset + 60).min(stats.captured.len())];
            String::from_utf8_lossy(context).into_owned()
        });
        assert_eq!(context, None, "{secret} can be read on the wire");
    }
}
