//! Tests for instance selection and retries.

use std::sync::{Arc, Mutex};

use starling_ids::NodeId;

use super::*;

type InjectedError = Arc<Mutex<Option<RpcErrorKind>>>;

/// Serves an endpoint that returns the node's name, or the injected error if one is set.
fn serve_node_name(mesh: &Mesh, zone: &str) -> (ServedEndpoint, InjectedError) {
    let injected = InjectedError::default();
    let node = mesh.node().to_string();
    let error_slot = injected.clone();
    let node_name = endpoint::<(), String>(mesh, "who").label("zone", zone);
    let served = node_name.serve(move |()| {
        let error = error_slot
            .lock()
            .unwrap()
            .map(|kind| RpcError::new(kind, "injected error"));
        let response = error.map_or_else(|| Ok(node.clone()), Err);
        async move { response }
    });
    (served.unwrap(), injected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pickers_select_expected_instances() {
    let cluster = TestCluster::new(2).await;
    let (_a, _) = serve_node_name(cluster.a(), "north");
    let (b, _) = serve_node_name(cluster.b(), "south");
    let node_name = endpoint::<(), String>(cluster.a(), "who");
    let client = node_name.client();
    wait_for_instances(&client, 2).await;

    let order: Vec<_> = client
        .instances()
        .iter()
        .map(|view| view.id.node.to_string())
        .collect();
    assert_eq!(order, ["a", "b"]);

    // Clients of one endpoint share the round-robin counter.
    let mut picks = Vec::new();
    for _ in 0..4 {
        picks.push(node_name.client().unary(&()).await.unwrap());
    }
    assert!(
        picks == ["a", "b", "a", "b"] || picks == ["b", "a", "b", "a"],
        "{picks:?}"
    );

    for _ in 0..3 {
        assert_eq!(
            client.clone().direct(&b.id()).unary(&()).await.unwrap(),
            "b"
        );
        let south = client.clone().pick_with(|candidates| {
            candidates
                .iter()
                .position(|candidate| candidate.instance.labels["zone"] == "south")
        });
        assert_eq!(south.unary(&()).await.unwrap(), "b");
        client
            .clone()
            .pick(Picker::Random)
            .unary(&())
            .await
            .unwrap();
        client
            .clone()
            .pick(Picker::LeastInFlight)
            .unary(&())
            .await
            .unwrap();
    }

    let error = client
        .clone()
        .pick_with(|_| None)
        .unary(&())
        .await
        .unwrap_err();
    assert!(matches!(
        error,
        CallError::Directory(DirectoryError::NoneServing { listed: 2, .. })
    ));

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_retryable_errors_fail_over() {
    let cluster = TestCluster::new(2).await;
    let (_a, _) = serve_node_name(cluster.a(), "north");
    let (b, injected) = serve_node_name(cluster.b(), "south");
    let client = endpoint::<(), String>(cluster.a(), "who").client();
    wait_for_instances(&client, 2).await;

    for kind in [
        RpcErrorKind::Overloaded,
        RpcErrorKind::Draining,
        RpcErrorKind::Unavailable,
    ] {
        *injected.lock().unwrap() = Some(kind);
        for _ in 0..3 {
            assert_eq!(
                client.unary(&()).await.unwrap(),
                "a",
                "{kind:?} should fail over"
            );
        }
    }

    for kind in [
        RpcErrorKind::Invalid,
        RpcErrorKind::NotFound,
        RpcErrorKind::Internal,
    ] {
        *injected.lock().unwrap() = Some(kind);
        let responses = [client.unary(&()).await, client.unary(&()).await];
        assert_eq!(
            responses
                .iter()
                .filter(|response| response.is_err())
                .count(),
            1,
            "{kind:?} should not be retried"
        );
    }

    *injected.lock().unwrap() = Some(RpcErrorKind::Internal);
    for _ in 0..2 {
        assert_eq!(
            client.clone().idempotent().unary(&()).await.unwrap(),
            "a",
            "idempotent calls are retried"
        );
    }

    *injected.lock().unwrap() = Some(RpcErrorKind::Draining);
    let direct_error = client.clone().direct(&b.id()).unary(&()).await.unwrap_err();
    assert_eq!(
        direct_error.rpc_error().unwrap().kind,
        RpcErrorKind::Draining
    );

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_or_unknown_node_fails_before_sending() {
    let cluster = TestCluster::new(2).await;
    let (b, _) = serve_node_name(cluster.b(), "south");
    let client = endpoint::<(), String>(cluster.a(), "who").client();
    wait_for_instances(&client, 1).await;

    let stale = InstanceId {
        incarnation: starling_ids::Incarnation(0),
        ..b.id()
    };
    let error = client.clone().direct(&stale).unary(&()).await.unwrap_err();
    assert!(matches!(
        error,
        CallError::Directory(DirectoryError::Stale { .. })
    ));
    assert_eq!(error.retry_advice(), RetryAdvice::RetrySame);

    let absent = InstanceId {
        node: NodeId::new("z").unwrap(),
        ..b.id()
    };
    let error = client.clone().direct(&absent).unary(&()).await.unwrap_err();
    assert_eq!(
        error,
        CallError::Directory(DirectoryError::Down(absent.node))
    );
    assert!(!error.may_have_executed());

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retries_stop_when_budget_is_exhausted() {
    let cluster = TestCluster::new(2).await;
    let (_a, injected_a) = serve_node_name(cluster.a(), "north");
    let (_b, injected_b) = serve_node_name(cluster.b(), "south");
    let node_name = endpoint::<(), String>(cluster.a(), "who");
    wait_for_instances(&node_name.client(), 2).await;

    for error_slot in [&injected_a, &injected_b] {
        *error_slot.lock().unwrap() = Some(RpcErrorKind::Overloaded);
    }
    let calls = async {
        for _ in 0..40 {
            // New clients share the endpoint's budget.
            node_name.client().unary(&()).await.unwrap_err();
        }
    };
    with_timeout("40 rejected calls", calls).await;

    *injected_a.lock().unwrap() = None;
    let mut responses = [
        node_name.client().unary(&()).await,
        node_name.client().unary(&()).await,
    ];
    responses.sort_by_key(Result::is_err);
    assert_eq!(responses[0].as_deref(), Ok("a"));
    assert_eq!(
        responses[1].as_ref().unwrap_err().rpc_error().unwrap().kind,
        RpcErrorKind::Overloaded,
        "retry budget is exhausted"
    );

    cluster.leave().await;
}
