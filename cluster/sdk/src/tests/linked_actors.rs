//! Tests for remote spawning. A linked actor stops with its owner (the actor or node that spawned
//! it); a detached one does not.

use serde::{Deserialize, Serialize};

use super::*;

#[derive(Serialize, Deserialize)]
struct CounterArgs {
    start: i64,
}

fn register(mesh: &Mesh) {
    mesh.register_factory("counter", |args: CounterArgs| {
        if args.start < 0 {
            return Err(RpcError::invalid("start must not be negative"));
        }
        Ok(Counter { sum: args.start })
    });
}

fn sdk_actor_paths(mesh: &Mesh) -> Vec<String> {
    let rows = mesh
        .actor_registry()
        .snapshot()
        .into_iter()
        .filter(|row| row.kind == "sdk-actor");
    rows.map(|row| row.path).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn spawns_remote_actor_from_factory() {
    let cluster = TestCluster::new(2).await;
    register(cluster.b());
    let a = cluster.a();
    let b = cluster.b();
    let counter = a
        .spawn_on::<Counter>(b.node(), "counter", &CounterArgs { start: 40 })
        .await
        .unwrap();
    let mut monitor = counter.monitor();
    assert_eq!(
        with_timeout("started", monitor.next()).await,
        Some(ActorEvent::Started)
    );
    assert_eq!(counter.call(&2).await.unwrap(), 42);
    let error = counter.call(&-1).await.unwrap_err();
    assert_eq!(error.rpc_error().unwrap().kind, RpcErrorKind::Internal);
    assert_eq!(
        with_timeout("restarted", monitor.next()).await,
        Some(ActorEvent::Restarted { restarts: 1 })
    );
    // Retry in case the restarted actor's mailbox is not open yet.
    let retry = async {
        loop {
            match counter.call(&2).await {
                Err(error)
                    if error
                        .rpc_error()
                        .is_some_and(|rpc_error| rpc_error.kind == RpcErrorKind::Unavailable) => {}
                response => return response,
            }
        }
    };
    assert_eq!(
        with_timeout("actor responds", retry).await.unwrap(),
        42,
        "restarted with the same arguments"
    );

    let kind = |error: SpawnError| RpcError::from(error).kind;
    let unknown_factory_error = a
        .spawn_on::<Counter>(b.node(), "adder", &())
        .await
        .unwrap_err();
    assert_eq!(kind(unknown_factory_error), RpcErrorKind::NotFound);
    let bad_args_error = a
        .spawn_on::<Counter>(b.node(), "counter", &"text")
        .await
        .unwrap_err();
    assert_eq!(kind(bad_args_error), RpcErrorKind::Invalid);
    let rejection = a
        .spawn_on::<Counter>(b.node(), "counter", &CounterArgs { start: -1 })
        .await
        .unwrap_err();
    assert_eq!(
        rejection,
        SpawnError::Rejected(RpcError::invalid("start must not be negative"))
    );
    assert_eq!(sdk_actor_paths(b).len(), 1);

    let options = SpawnOptions {
        name: Some("mine".to_owned()),
        ..SpawnOptions::default()
    };
    let named = a
        .spawn_on_with::<Counter>(b.node(), "counter", &CounterArgs { start: 0 }, options)
        .await
        .unwrap();
    let rows = b.actor_registry().snapshot();
    let row = rows.iter().find(|row| row.path == "sdk/mine").unwrap();
    assert_eq!(
        row.owner.as_deref(),
        Some("a"),
        "the spawning node is the owner"
    );
    let mut named_monitor = named.monitor();
    assert_eq!(
        with_timeout("started", named_monitor.next()).await,
        Some(ActorEvent::Started)
    );
    assert_eq!(counter.stop().await, Ok(true));
    assert_eq!(
        with_timeout("stopped", monitor.next()).await,
        Some(ActorEvent::Stopped(StopReason::Requested))
    );
    b.leave().await;
    // A graceful leave stops actors first, so either event may win the race.
    let last = with_timeout("final event", named_monitor.next()).await;
    assert!(
        matches!(
            last,
            Some(ActorEvent::Stopped(StopReason::NodeLeaving) | ActorEvent::NodeDown)
        ),
        "{last:?}"
    );
    assert_eq!(named_monitor.next().await, None);
    wait_until("b has left", || a.snapshot().node(named.node()).is_none()).await;
    assert_eq!(
        with_timeout("node down", named.monitor().next()).await,
        Some(ActorEvent::NodeDown)
    );
    let error = named.call(&1).await.unwrap_err();
    assert_eq!(
        error,
        CallError::Directory(DirectoryError::Down(named.node().clone()))
    );
    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn owner_node_failure_stops_linked_but_not_detached_actors() {
    let cluster = TestCluster::new(3).await;
    register(cluster.b());
    let spawn = |name: &str, lifetime| {
        let options = SpawnOptions {
            name: Some(name.to_owned()),
            lifetime,
            ..SpawnOptions::default()
        };
        cluster.c().spawn_on_with::<Counter>(
            cluster.b().node(),
            "counter",
            &CounterArgs { start: 0 },
            options,
        )
    };

    let linked = spawn("linked", Lifetime::Linked).await.unwrap();
    spawn("detached", Lifetime::Detached).await.unwrap();

    // The restart policy applies while the owner is alive.
    linked.call(&-1).await.unwrap_err();
    let linked_from_a = cluster
        .a()
        .actor_on::<Counter>(cluster.b().node(), "linked")
        .unwrap();
    let mut monitor = linked_from_a.monitor();
    assert_eq!(
        with_timeout("started", monitor.next()).await,
        Some(ActorEvent::Started)
    );
    with_timeout("actor restarts", async {
        while linked_from_a.call(&1).await.is_err() {}
    })
    .await;

    kill(cluster.c()).await;
    loop {
        match with_timeout("linked actor stops", monitor.next()).await {
            Some(ActorEvent::Restarted { .. }) => {}
            last => break assert_eq!(last, Some(ActorEvent::Stopped(StopReason::OwnerExited))),
        }
    }
    assert_eq!(sdk_actor_paths(cluster.b()), ["sdk/detached"]);

    // A restarted node does not own the actors that it spawned before the restart.
    let restarted = cluster.join("c").await;
    let joined = restarted
        .wait_for_node(cluster.b().node(), TEST_TIMEOUT)
        .await;
    joined.unwrap();
    let detached = restarted
        .actor_on::<Counter>(cluster.b().node(), "detached")
        .unwrap();
    assert_eq!(detached.call(&5).await.unwrap(), 5);

    restarted.leave().await;
    assert_eq!(
        detached
            .stop()
            .await
            .map_err(|rpc_error| rpc_error.kind)
            .ok(),
        None,
        "the caller's node has left"
    );
    assert_eq!(sdk_actor_paths(cluster.b()), ["sdk/detached"]);

    cluster.leave().await;
}

/// Spawns a linked child on the requested node.
struct Parent {
    mesh: Mesh,
}

#[derive(Serialize, Deserialize)]
enum ParentCommand {
    Spawn(starling_ids::NodeId),
    Panic,
}

impl Actor for Parent {
    type Request = ParentCommand;
    type Reply = String;

    async fn handle(
        &mut self,
        command: ParentCommand,
        _: &mut ActorContext<Self>,
    ) -> Result<String, RpcError> {
        let ParentCommand::Spawn(node) = command else {
            panic!("injected panic")
        };
        let child = self
            .mesh
            .spawn_on::<Counter>(&node, "counter", &CounterArgs { start: 0 })
            .await?;
        Ok(child.name().to_owned())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn linked_actor_stops_when_its_owner_exits() {
    let cluster = TestCluster::new(2).await;
    let a = cluster.a();
    let b = cluster.b();
    register(b);
    register(a);

    let mesh = a.clone();
    let parent = a
        .spawn("parent", Restart::Permanent, move || Parent {
            mesh: mesh.clone(),
        })
        .await
        .unwrap();
    let node_owned = a
        .spawn_on::<Counter>(b.node(), "counter", &CounterArgs { start: 0 })
        .await
        .unwrap();

    let mut children = Vec::new();
    for node in [a, b] {
        let name = parent
            .call(ParentCommand::Spawn(node.node().clone()))
            .await
            .unwrap();
        let child = a.actor_on::<Counter>(node.node(), &name).unwrap();
        assert_eq!(child.call(&1).await.unwrap(), 1);

        let rows = node.actor_registry().snapshot();
        let owner = rows
            .iter()
            .find(|row| row.path == format!("sdk/{name}"))
            .and_then(|row| row.owner.clone());
        assert_eq!(owner.as_deref(), Some("a sdk/parent"));

        let mut monitor = child.monitor();
        assert_eq!(
            with_timeout("started", monitor.next()).await,
            Some(ActorEvent::Started)
        );
        children.push((child, monitor));
    }

    parent.call(ParentCommand::Panic).await.unwrap_err();
    for (child, monitor) in &mut children {
        let event = with_timeout("child stops", monitor.next()).await;
        assert_eq!(
            event,
            Some(ActorEvent::Stopped(StopReason::OwnerExited)),
            "{child:?}"
        );
    }

    // Children of the restarted parent stop when the parent is stopped.
    let spawned = async {
        loop {
            match parent.call(ParentCommand::Spawn(b.node().clone())).await {
                Ok(name) => return name,
                Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let name = with_timeout("parent restarts", spawned).await;
    let mut monitor = a.actor_on::<Counter>(b.node(), &name).unwrap().monitor();
    assert_eq!(
        with_timeout("started", monitor.next()).await,
        Some(ActorEvent::Started)
    );

    assert!(
        b.actor_registry().inject_panic("owner-watch").await,
        "the owner watcher should exist"
    );
    wait_until("owner watcher restarts", || {
        let rows = b.actor_registry().snapshot();
        rows.iter().any(|row| {
            row.path == "owner-watch" && row.restarts == 1 && row.state.label() == "running"
        })
    })
    .await;

    assert_eq!(parent.stop().await, Ok(true));
    assert_eq!(
        with_timeout("child stops", monitor.next()).await,
        Some(ActorEvent::Stopped(StopReason::OwnerExited))
    );
    assert_eq!(
        node_owned.call(&1).await.unwrap(),
        1,
        "the node-owned actor keeps running"
    );

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_forged_stale_and_unknown_owners() {
    let cluster = TestCluster::new(2).await;
    register(cluster.b());

    let owner = crate::actor::spawned::link_owners::Owner {
        node: cluster.b().node().clone(),
        incarnation: cluster.b().incarnation(),
        actor: None,
    };
    let error = owner.validate(cluster.b(), cluster.a().node()).unwrap_err();
    assert_eq!(error.kind, RpcErrorKind::Invalid);

    let stale = crate::actor::spawned::link_owners::Owner {
        incarnation: starling_ids::Incarnation(0),
        ..owner.clone()
    };
    assert_eq!(
        stale
            .validate(cluster.a(), cluster.b().node())
            .unwrap_err()
            .kind,
        RpcErrorKind::StaleIncarnation
    );

    let unknown = crate::actor::spawned::link_owners::Owner {
        node: starling_ids::NodeId::new("z").unwrap(),
        ..owner
    };
    assert_eq!(
        unknown
            .validate(cluster.a(), &unknown.node)
            .unwrap_err()
            .kind,
        RpcErrorKind::Unavailable
    );

    cluster.leave().await;
}
