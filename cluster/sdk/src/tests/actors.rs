//! Tests for spawning, restarting, monitoring and stopping actors.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitor_reports_start_restart_and_stop() {
    let cluster = TestCluster::new(2).await;
    let starts = Arc::new(AtomicU32::new(0));
    let start_counter = starts.clone();
    let constructor = move || {
        start_counter.fetch_add(1, Ordering::SeqCst);
        Counter { sum: 0 }
    };
    let counter = cluster
        .a()
        .spawn("counter", Restart::Permanent, constructor)
        .await
        .unwrap();

    let mut monitor = counter.monitor();
    assert_eq!(
        with_timeout("started", monitor.next()).await,
        Some(ActorEvent::Started)
    );
    assert_eq!(counter.call(5).await.unwrap(), 5);
    assert_eq!(counter.call(5).await.unwrap(), 10);

    let duplicate = cluster
        .a()
        .spawn("counter", Restart::Permanent, || Counter { sum: 0 })
        .await
        .unwrap_err();
    assert_eq!(RpcError::from(duplicate).kind, RpcErrorKind::Invalid);

    let remote = cluster
        .b()
        .actor_on::<Counter>(cluster.a().node(), "counter")
        .unwrap();
    assert_eq!(remote.call(&1).await.unwrap(), 11);

    assert_eq!(
        counter.call(-1).await.unwrap_err().kind,
        RpcErrorKind::Internal
    );
    assert_eq!(
        with_timeout("restarted", monitor.next()).await,
        Some(ActorEvent::Restarted { restarts: 1 })
    );
    assert_eq!(
        remote.call(&7).await.unwrap(),
        7,
        "a restart resets the state"
    );
    assert_eq!(starts.load(Ordering::SeqCst), 2);
    assert!(
        cluster
            .a()
            .actor_registry()
            .snapshot()
            .iter()
            .any(|row| row.path == "sdk/counter" && row.restarts == 1)
    );

    assert_eq!(remote.stop().await, Ok(true));
    assert_eq!(
        with_timeout("stopped", monitor.next()).await,
        Some(ActorEvent::Stopped(StopReason::Requested))
    );
    assert_eq!(monitor.next().await, None);
    assert_eq!(counter.stop().await, Ok(false));
    assert_eq!(
        remote.call(&1).await.unwrap_err().rpc_error().unwrap().kind,
        RpcErrorKind::NotFound
    );

    // The name is free again.
    let respawned = cluster
        .a()
        .spawn("counter", Restart::Permanent, || Counter { sum: 100 })
        .await
        .unwrap();
    assert_eq!(respawned.call(1).await.unwrap(), 101);

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_lookup_works_until_the_node_dies() {
    let cluster = TestCluster::new(2).await;
    let counter = cluster
        .a()
        .spawn("counter", Restart::Transient, || Counter { sum: 0 })
        .await
        .unwrap();
    let remote = cluster
        .b()
        .actor_on::<Counter>(cluster.a().node(), "counter")
        .unwrap();
    assert_eq!(remote.call(&3).await.unwrap(), 3);

    let mut local_monitor = counter.monitor();
    let mut remote_monitor = remote.monitor();
    for monitor in [&mut local_monitor, &mut remote_monitor] {
        assert_eq!(
            with_timeout("started", monitor.next()).await,
            Some(ActorEvent::Started)
        );
    }

    kill(cluster.a()).await;
    // `kill` stops the supervision tree gracefully, so `Stopped` may arrive first.
    let last = with_timeout("local monitor ends", local_monitor.next()).await;
    assert!(
        matches!(last, None | Some(ActorEvent::Stopped(_))),
        "{last:?}"
    );
    let last = with_timeout("remote monitor ends", remote_monitor.next()).await;
    assert!(
        matches!(last, Some(ActorEvent::NodeDown | ActorEvent::Stopped(_))),
        "{last:?}"
    );
    assert_eq!(remote_monitor.next().await, None);

    with_timeout("node is removed", async {
        let is_down = |mesh: &Mesh| mesh.snapshot().node(remote.node()).is_none();
        wait_until("a is down", || is_down(cluster.b())).await;
    })
    .await;
    let error = remote.call(&1).await.unwrap_err();
    assert!(
        matches!(error, CallError::Directory(DirectoryError::Down(_))),
        "{error}"
    );

    assert!(
        cluster
            .b()
            .actor_on::<Counter>(remote.node(), "counter")
            .is_err()
    );
    assert_eq!(
        with_timeout("new monitor reports node down", remote.monitor().next()).await,
        Some(ActorEvent::NodeDown)
    );

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitor_reports_stop_reason() {
    let cluster = TestCluster::new(1).await;
    for (restart, name) in [
        (Restart::Temporary, "temporary"),
        (Restart::Permanent, "permanent"),
    ] {
        let counter = cluster
            .a()
            .spawn(name, restart, || Counter { sum: 0 })
            .await
            .unwrap();
        let mut monitor = counter.monitor();
        assert_eq!(
            with_timeout("started", monitor.next()).await,
            Some(ActorEvent::Started)
        );

        counter.call(-1).await.unwrap_err();
        let event = with_timeout("event after panic", monitor.next()).await;
        match restart {
            Restart::Temporary => assert_eq!(event, Some(ActorEvent::Stopped(StopReason::Failed))),
            _ => {
                assert_eq!(event, Some(ActorEvent::Restarted { restarts: 1 }));
                cluster.a().leave_with_timeout(Duration::ZERO).await;
                let last = with_timeout("final event", monitor.next()).await;
                assert!(
                    matches!(
                        last,
                        None | Some(ActorEvent::Stopped(StopReason::NodeLeaving))
                    ),
                    "{last:?}"
                );
            }
        }
    }

    let error = cluster
        .a()
        .spawn("late", Restart::Permanent, || Counter { sum: 0 })
        .await
        .unwrap_err();
    assert_eq!(RpcError::from(error).kind, RpcErrorKind::Draining);

    cluster.leave().await;
}

#[tokio::test]
async fn queued_requests_are_listed_and_outlive_a_crash() {
    let cluster = TestCluster::new(1).await;
    let spawning = cluster
        .a()
        .spawn("counter", Restart::Permanent, || Counter { sum: 0 });
    let counter = spawning.await.unwrap();

    // The runtime has one thread, so the actor takes none of these before the next `await`.
    for number in [5, -1, 2] {
        counter.send(number).unwrap();
    }
    let rows = cluster.a().actor_registry().snapshot();
    let row = rows.iter().find(|row| row.path == "sdk/counter").unwrap();
    assert_eq!(row.mailbox_depth, 3);

    assert_eq!(counter.call(1).await, Ok(3));
    cluster.leave().await;
}

/// Passes each request on to the actor in its slot.
struct Relay(Arc<OnceLock<ActorHandle<Relay>>>);

impl Actor for Relay {
    type Request = ();
    type Reply = ();

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        self.0.get().unwrap().call(()).await
    }
}

#[tokio::test]
async fn call_to_itself_fails_as_a_cycle() {
    let cluster = TestCluster::new(1).await;
    let slot = Arc::new(OnceLock::new());
    let actor_slot = slot.clone();
    let spawning = cluster.a().spawn("relay", Restart::Permanent, move || {
        Relay(actor_slot.clone())
    });
    let relay = spawning.await.unwrap();
    slot.set(relay.clone()).unwrap();

    let error = relay.call(()).await.unwrap_err();
    assert!(
        error
            .message
            .starts_with("call cycle sdk/relay -> sdk/relay"),
        "{error}"
    );
    cluster.leave().await;
}

/// Calls a sibling from `started`.
struct CallsOnStart(ActorHandle<Counter>);

impl Actor for CallsOnStart {
    type Request = ();
    type Reply = ();

    async fn started(&mut self, _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        self.0.call(1).await.map(drop)
    }

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        Ok(())
    }
}

#[tokio::test]
async fn starting_actor_can_wait_for_a_restarting_sibling() {
    let cluster = TestCluster::new(1).await;
    let spawning = cluster
        .a()
        .spawn("counter", Restart::Permanent, || Counter { sum: 0 });
    let counter = spawning.await.unwrap();
    counter.call(-1).await.unwrap_err();

    let sibling = counter.clone();
    let constructor = move || CallsOnStart(sibling.clone());
    let spawning = cluster.a().spawn("caller", Restart::Permanent, constructor);
    spawning.await.unwrap();
    assert_eq!(counter.call(0).await, Ok(1));
    cluster.leave().await;
}

/// Asks for its own stop before it has started.
struct StopsWhileStarting(Mesh);

impl Actor for StopsWhileStarting {
    type Request = ();
    type Reply = ();

    async fn started(&mut self, context: &mut ActorContext<Self>) -> Result<(), RpcError> {
        let myself = self.0.actor_on::<Self>(self.0.node(), context.key());
        myself.unwrap().stop().await.map(drop)
    }

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        Ok(())
    }
}

#[tokio::test]
async fn stop_during_the_first_start_takes_effect() {
    let cluster = TestCluster::new(1).await;
    let mesh = cluster.a().clone();
    let constructor = move || StopsWhileStarting(mesh.clone());
    let spawning = cluster.a().spawn("brief", Restart::Permanent, constructor);
    let brief = spawning.await.unwrap();

    assert!(brief.call(()).await.is_err());
    assert_eq!(brief.stop().await, Ok(false));
    cluster.leave().await;
}

/// Calls its parent from the stop hook, then hangs.
struct HangsOnStop(Option<ActorHandle<Counter>>);

impl Actor for HangsOnStop {
    type Request = ();
    type Reply = ();

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        Ok(())
    }

    async fn stopped(&mut self) {
        if let Some(parent) = self.0.take() {
            parent.call(1).await.ok();
            std::future::pending::<()>().await;
        }
    }
}

#[tokio::test]
async fn hanging_stop_hook_does_not_block_shutdown() {
    let cluster = TestCluster::new(1).await;
    let parent = cluster
        .a()
        .spawn("parent", Restart::Permanent, || Counter { sum: 0 })
        .await
        .unwrap();
    let constructor = move || HangsOnStop(Some(parent.clone()));
    let child = cluster
        .a()
        .spawn("child", Restart::Permanent, constructor)
        .await
        .unwrap();
    child.call(()).await.unwrap();
    test_clock::fast_forward(with_timeout("the node leaves", cluster.a().leave())).await;
    cluster.leave().await;
}
