//! Tests for instance discovery and watches.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_cluster::discovery::{InstanceKind, Lifecycle};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_is_visible_to_watchers_and_waits_for_requests() {
    let cluster = TestCluster::new(2).await;
    let blocking_endpoint: Endpoint<(), u32> = endpoint(cluster.b(), "hold");
    let release = Arc::new(tokio::sync::Notify::new());
    let handler_release = release.clone();
    let mut watch = endpoint::<(), u32>(cluster.a(), "hold").watch();
    assert_eq!(watch.next().await, Some(InstanceEvent::Resync(Vec::new())));

    let handler = move |()| {
        let wait = handler_release.clone();
        async move {
            Ok(emit(move |out| async move {
                out.send(1).await?;
                wait.notified().await;
                out.send(2).await
            }))
        }
    };
    let served = blocking_endpoint.serve_stream(handler).unwrap();
    let id = served.id();
    let added = with_timeout("added", watch.next()).await;
    assert!(
        matches!(added, Some(InstanceEvent::Added(view)) if view.id == id && view.kind == InstanceKind::Service)
    );

    let client = endpoint::<(), u32>(cluster.a(), "hold").client();
    wait_for_instances(&client, 1).await;
    let mut responses = client.stream(&()).await.unwrap();
    assert_eq!(responses.next().await.unwrap().unwrap(), 1);
    assert_eq!(served.in_flight(), 1);

    let mut drain = Box::pin(served.drain());
    assert!(futures::poll!(&mut drain).is_pending());
    let changed = with_timeout("changed", watch.next()).await;
    assert!(
        matches!(changed, Some(InstanceEvent::Changed(view)) if view.lifecycle == Lifecycle::Draining)
    );
    let rejection = client.clone().direct(&id).stream(&()).await.unwrap_err();
    assert_eq!(rejection.rpc_error().unwrap().kind, RpcErrorKind::Draining);
    assert!(futures::poll!(&mut drain).is_pending());

    release.notify_one();
    assert_eq!(responses.collect_all().await.unwrap(), [2]);
    with_timeout("drained", drain).await;
    assert_eq!(
        with_timeout("removed", watch.next()).await,
        Some(InstanceEvent::Removed(id))
    );

    cluster.leave().await;
}

fn apply(instances: &mut BTreeMap<InstanceId, InstanceView>, event: InstanceEvent) {
    match event {
        InstanceEvent::Resync(all) => {
            *instances = all
                .into_iter()
                .map(|view| (view.id.clone(), view))
                .collect()
        }
        InstanceEvent::Added(view) => assert!(instances.insert(view.id.clone(), view).is_none()),
        InstanceEvent::Changed(view) => assert!(instances.insert(view.id.clone(), view).is_some()),
        InstanceEvent::Removed(id) => assert!(instances.remove(&id).is_some()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_watcher_gets_a_resync() {
    let cluster = TestCluster::new(2).await;
    let mut watch = cluster.a().watch_instances();
    let mut instances = BTreeMap::new();
    apply(&mut instances, watch.next().await.unwrap());

    let serve = |n: usize| {
        endpoint::<u32, u32>(cluster.b(), &format!("e{n}"))
            .serve(|x| async move { Ok(x) })
            .unwrap()
    };
    let mut served: Vec<_> = (0..300).map(serve).collect();
    let component = || {
        cluster
            .a()
            .namespace("test")
            .unwrap()
            .component("t")
            .unwrap()
    };
    wait_until("a lists all instances", || {
        component().list_instances().len() == 300
    })
    .await;

    // The 300 additions collapse into one resync.
    let burst = with_timeout("a resync", watch.next()).await.unwrap();
    assert!(
        matches!(&burst, InstanceEvent::Resync(all) if all.len() == 300),
        "{burst:?}"
    );
    apply(&mut instances, burst);

    // A small diff arrives as individual, coalesced events.
    for _ in 0..3 {
        served[7].set_lifecycle(Lifecycle::Warming).unwrap();
        served[7].set_lifecycle(Lifecycle::Serving).unwrap();
    }
    served[8].set_label("zone", "north").unwrap();
    served.truncate(290);
    wait_until("a sees the removals", || {
        component().list_instances().len() == 290
    })
    .await;

    let mut events = 0;
    while instances.len() > 290 || instances.values().all(|view| view.labels.is_empty()) {
        apply(
            &mut instances,
            with_timeout("an event", watch.next()).await.unwrap(),
        );
        events += 1;
    }
    assert!(events <= 20, "{events} events");
    assert_eq!(
        instances.into_values().collect::<Vec<_>>(),
        cluster.a().list_instances()
    );

    kill(cluster.a()).await;
    let exhausted = async { while watch.next().await.is_some() {} };
    with_timeout("the watch ends with its node", exhausted).await;
    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlisted_endpoint_is_reachable_only_by_node() {
    let cluster = TestCluster::new(2).await;
    endpoint::<u32, u32>(cluster.a(), "double")
        .serve_unlisted(|number| async move { Ok(number * 2) });
    assert!(cluster.a().list_instances().is_empty());
    for caller in &cluster.nodes {
        let client = endpoint::<u32, u32>(caller, "double").client();
        assert!(matches!(
            client.unary(&1).await,
            Err(CallError::Directory(DirectoryError::UnknownEndpoint { .. }))
        ));
        assert_eq!(
            client.clone().on_node(cluster.a().node()).unary(&21).await,
            Ok(42)
        );
        let absent = starling_ids::NodeId::new("absent").unwrap();
        assert_eq!(
            client.on_node(&absent).unary(&1).await,
            Err(DirectoryError::Down(absent).into())
        );
    }
    cluster.leave().await;
}
