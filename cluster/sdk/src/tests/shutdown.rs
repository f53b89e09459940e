//! Tests for graceful shutdown.

use std::sync::Arc;

use starling_cluster::discovery::Lifecycle;
use tokio::sync::Notify;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leave_finishes_in_flight_requests_and_rejects_new_ones() {
    let cluster = TestCluster::new(3).await;
    let release = Arc::new(Notify::new());
    let entered = Arc::new(Notify::new());
    let mut served = Vec::new();

    for mesh in &cluster.nodes[..2] {
        let release = release.clone();
        let entered = entered.clone();
        let node = mesh.node().to_string();
        let local_mesh = mesh.clone();
        let inner = node.clone();
        let inner = endpoint::<(), String>(mesh, "inner")
            .serve(move |()| std::future::ready(Ok(inner.clone())));
        served.push(inner.unwrap());

        let hold = endpoint::<bool, String>(mesh, "hold").serve(move |hold: bool| {
            let release = release.clone();
            let entered = entered.clone();
            let node = node.clone();
            let local_mesh = local_mesh.clone();
            async move {
                if hold {
                    entered.notify_one();
                    release.notified().await;
                    // In-flight handlers can still make local calls during the drain.
                    let id = served_id(&local_mesh, "inner");
                    endpoint::<(), String>(&local_mesh, "inner")
                        .client()
                        .direct(&id)
                        .unary(&())
                        .await?;
                }
                Ok(node)
            }
        });
        served.push(hold.unwrap());
    }

    let client = endpoint::<bool, String>(cluster.c(), "hold").client();
    wait_for_instances(&client, 2).await;
    let b = cluster.b().clone();
    let id = served_id(cluster.b(), "hold");
    let direct_client = client.clone().direct(&id);

    let results = tokio::join!(direct_client.unary(&true), async {
        with_timeout("a request runs", entered.notified()).await;
        let mut leaving = Box::pin(b.leave_with_timeout(TEST_TIMEOUT));
        tokio::select! {
            () = &mut leaving => panic!("node left with a request in flight"),
            () = wait_until("draining state propagates", || {
                client.instances().iter().any(|view| view.id == id && view.lifecycle == Lifecycle::Draining)
            }) => {}
        }
        // Direct calls get a retryable rejection.
        let rejection = client.clone().direct(&id).unary(&false).await.unwrap_err();
        assert_eq!(rejection.rpc_error().unwrap().kind, RpcErrorKind::Draining);
        assert_eq!(
            (rejection.retry_advice(), rejection.may_have_executed()),
            (RetryAdvice::RetryElsewhere, false)
        );
        for _ in 0..4 {
            assert_eq!(client.unary(&false).await.unwrap(), "a");
        }
        assert_eq!(
            endpoint::<(), ()>(&b, "late")
                .serve(|()| async { Ok(()) })
                .unwrap_err(),
            ServeError::Leaving
        );
        release.notify_one();
        with_timeout("node leaves", leaving).await;
    });
    assert_eq!(results.0.unwrap(), "b", "the in-flight request completed");

    wait_until("b has left", || {
        cluster.c().snapshot().node(b.node()).is_none()
    })
    .await;
    cluster.leave().await;
}

fn served_id(mesh: &Mesh, name: &str) -> InstanceId {
    let endpoint = endpoint::<(), ()>(mesh, name).name().clone();
    InstanceId {
        endpoint,
        node: mesh.node().clone(),
        incarnation: mesh.incarnation(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leave_aborts_stuck_handlers_after_timeout() {
    let cluster = TestCluster::new(2).await;
    let stuck = endpoint::<(), ()>(cluster.b(), "stuck").serve_stream(|()| async {
        Ok(emit(|out| async move {
            out.send(()).await?;
            std::future::pending().await
        }))
    });
    let _stuck = stuck.unwrap();

    let client = endpoint::<(), ()>(cluster.a(), "stuck").client();
    wait_for_instances(&client, 1).await;
    let mut responses = client.stream(&()).await.unwrap();
    assert_eq!(responses.next().await, Some(Ok(())));

    with_timeout(
        "node leaves",
        cluster.b().leave_with_timeout(Duration::from_millis(200)),
    )
    .await;
    let error = with_timeout("the stream ends", responses.next())
        .await
        .unwrap()
        .unwrap_err();
    assert!(
        matches!(error, CallError::Request(RequestError::Broken(_))),
        "{error}"
    );
    assert!(error.may_have_executed());

    cluster.leave().await;
}
