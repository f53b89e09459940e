//! Tests for keyed actors: placement, deactivation, handover, contexts and durable state.

use std::collections::HashSet;
use std::sync::Arc;

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::*;

const KIND: &str = "tally";

#[derive(Serialize, Deserialize)]
enum Request {
    Add(u64),
    /// Adds, and then returns an error.
    AddAndFail(u64),
    /// Emits once, and adds when the gate opens.
    AddAfterGate(u64),
    /// Adds one, and calls the next of these keys. The last actor holds a permit of the gate forever.
    AddAndWait(Vec<String>),
    /// Takes a permit of the gate, adds one, and sends itself the remaining steps.
    Steps(u64),
    AddLater(u64),
    SendAfter(Duration, Box<Request>),
    Delete,
    CountTo(u64),
    Stop,
    Panic,
}

/// The total, and the node that holds it.
type Reply = (u64, String);

struct Tally {
    peers: KeyedActors<Tally>,
    total: u64,
    node: String,
    gate: Arc<Semaphore>,
}

impl Actor for Tally {
    type Request = Request;
    type Reply = Reply;

    fn is_cancellable(&self, request: &Request) -> bool {
        !matches!(request, Request::AddAfterGate(_))
    }

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<Reply, RpcError> {
        match request {
            Request::Add(amount) => self.total += amount,
            Request::AddAndFail(amount) => {
                self.total += amount;
                // The kind that a client would retry if it came from the host.
                return Err(RpcError::new(RpcErrorKind::StaleIncarnation, "injected"));
            }
            Request::AddAfterGate(amount) => {
                context.emit((self.total, self.node.clone())).await?;
                self.gate.acquire().await.unwrap().forget();
                self.total += amount;
            }
            Request::AddAndWait(mut keys) => {
                self.total += 1;
                if let Some(key) = keys.pop() {
                    return Ok(self.peers.get(key).call(&Request::AddAndWait(keys)).await?);
                }
                let _permit = self.gate.acquire().await;
                std::future::pending::<()>().await;
            }
            Request::Steps(count) => {
                self.gate.acquire().await.unwrap().forget();
                self.total += 1;
                if count > 1 {
                    context.myself().send(Request::Steps(count - 1))?;
                }
            }
            Request::AddLater(amount) => {
                let timer = context.send_after(Duration::from_millis(1), Request::Add(1_000))?;
                context.cancel_timer(&timer);
                context.send_after(Duration::from_millis(100), Request::Add(amount))?;
            }
            Request::SendAfter(delay, request) => drop(context.send_after(delay, *request)?),
            Request::Delete => context.delete(),
            Request::CountTo(last) => {
                for number in 0..last {
                    context.emit((number, String::new())).await?;
                }
                context.continue_with(stream::iter([Ok((last, String::new()))]));
            }
            Request::Stop => context.stop(),
            Request::Panic => panic!("injected panic"),
        }
        Ok((self.total, self.node.clone()))
    }
}

fn tally(mesh: &Mesh, gate: &Arc<Semaphore>) -> impl Fn() -> Tally + use<> {
    let node = mesh.node().to_string();
    let gate = gate.clone();
    let peers = actors(mesh);
    move || Tally {
        peers: peers.clone(),
        total: 0,
        node: node.clone(),
        gate: gate.clone(),
    }
}

fn closed_gate() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(0))
}

fn builder(mesh: &Mesh, gate: &Arc<Semaphore>) -> HostBuilder<Tally> {
    let construct = tally(mesh, gate);
    mesh.host(KIND, move |_| construct())
}

fn actors(mesh: &Mesh) -> KeyedActors<Tally> {
    mesh.actors(KIND).unwrap().deadline(TEST_TIMEOUT)
}

async fn wait_for_hosts(nodes: &[Mesh], count: usize) {
    let agree = || {
        nodes
            .iter()
            .all(|mesh| actors(mesh).hosts("").len() == count)
    };
    wait_until("all nodes see the hosts", agree).await;
}

async fn total(actor: &KeyedActor<Tally>) -> u64 {
    actor.call(&Request::Add(0)).await.unwrap().0
}

#[tokio::test]
async fn concurrent_callers_on_all_nodes_reach_one_actor_per_key() {
    let cluster = TestCluster::new(3).await;
    for mesh in &cluster.nodes {
        builder(mesh, &closed_gate()).start().await.unwrap();
    }
    wait_for_hosts(&cluster.nodes, 3).await;

    let add_everywhere = async |key: u32| {
        let add = async |mesh| {
            actors(mesh)
                .get(key.to_string())
                .call(&Request::Add(1))
                .await
        };
        let replies = join_all(cluster.nodes.iter().map(add)).await;
        replies.into_iter().map(Result::unwrap).max().unwrap()
    };
    let replies = join_all((0..60).map(add_everywhere)).await;

    assert!(replies.iter().all(|(total, _)| *total == 3));
    let nodes: HashSet<_> = replies.iter().map(|(_, node)| node).collect();
    assert_eq!(nodes.len(), 3);
    cluster.leave().await;
}

#[tokio::test]
async fn actor_starts_afresh_after_a_stop_a_panic_or_a_stuck_handler_but_not_an_error() {
    let cluster = TestCluster::new(1).await;
    let host = builder(cluster.a(), &closed_gate()).handler_timeout(Duration::from_millis(200));
    host.start().await.unwrap();
    let actor = actors(cluster.a()).get("k");

    let error = actor.call(&Request::AddAndFail(1)).await.unwrap_err();
    assert!(error.may_have_executed());
    assert_eq!(total(&actor).await, 1, "the request must run once");

    for request in [Request::Stop, Request::Panic, Request::AddAfterGate(1)] {
        actor.call(&Request::Add(5)).await.unwrap();
        // The second request is queued behind the first, and must not be lost with the actor.
        actor.send(&request).await.unwrap();
        assert_eq!(total(&actor).await, 0);
    }
    cluster.leave().await;
}

#[tokio::test]
async fn idle_actor_stops_once_its_timers_have_fired_and_makes_room() {
    let cluster = TestCluster::new(1).await;
    let gate = closed_gate();
    let host = builder(cluster.a(), &gate).idle_timeout(Duration::from_millis(20));
    let host = host.max_activations(1).start().await.unwrap();
    let [first, second] = ["1", "2"].map(|key| actors(cluster.a()).get(key));

    let mut held = first.stream(&Request::AddAfterGate(1)).await.unwrap();
    let error = second.call(&Request::Add(1)).await.unwrap_err();
    assert_eq!(error.rpc_error().unwrap().kind, RpcErrorKind::Overloaded);
    gate.add_permits(1);
    while held.next().await.is_some() {}

    wait_until("the actor stops", || host.num_activations() == 0).await;
    let started = tokio::time::Instant::now();
    second.call(&Request::AddLater(1)).await.unwrap();
    wait_until("the actor stops", || host.num_activations() == 0).await;
    assert!(started.elapsed() >= Duration::from_millis(100));
    cluster.leave().await;
}

#[tokio::test]
async fn keyed_spawned_and_remote_actors_stream_and_set_timers() {
    let cluster = TestCluster::new(2).await;
    let gate = closed_gate();
    builder(cluster.a(), &gate).start().await.unwrap();
    let keyed = actors(cluster.b()).get("k");
    let spawning = cluster
        .a()
        .spawn("t", Restart::Permanent, tally(cluster.a(), &gate));
    let local = spawning.await.unwrap();
    let remote = cluster
        .b()
        .actor_on::<Tally>(cluster.a().node(), "t")
        .unwrap();

    // More than the buffers and the stream window hold.
    let count = || Request::CountTo(500);
    let streams = [
        keyed
            .stream(&count())
            .await
            .unwrap()
            .map_err(RpcError::from)
            .boxed(),
        local.stream(count()).unwrap(),
        remote
            .stream(&count())
            .await
            .unwrap()
            .map_err(RpcError::from)
            .boxed(),
    ];
    for replies in streams {
        let numbers: Vec<_> = replies.map_ok(|reply| reply.0).try_collect().await.unwrap();
        assert_eq!(numbers, Vec::from_iter(0..=500));
    }

    keyed.call(&Request::AddLater(7)).await.unwrap();
    local.call(Request::AddLater(7)).await.unwrap();
    let fired = async {
        while total(&keyed).await != 7 || remote.call(&Request::Add(0)).await.unwrap().0 != 7 {}
    };
    with_timeout("only the timers that were not canceled fire", fired).await;
    cluster.leave().await;
}

#[tokio::test]
async fn selector_places_actors_on_nodes_with_the_label() {
    let mut cluster = TestCluster::new(1).await;
    let config = JoinConfig::new("north")
        .key(cluster.key.clone())
        .data_dir(cluster.dir.path().join("north"))
        .seed(cluster.a().address().to_string());
    cluster
        .nodes
        .push(Mesh::join(config.label("zone", "north")).await.unwrap());
    for mesh in &cluster.nodes {
        builder(mesh, &closed_gate()).start().await.unwrap();
        let construct = tally(mesh, &closed_gate());
        mesh.register_factory("tally", move |(): ()| Ok(construct()));
    }

    let selector: LabelSelector = "zone=north".parse().unwrap();
    let in_north = actors(cluster.a()).select(selector.clone());
    for key in 0..10 {
        let reply = in_north.get(key.to_string()).call(&Request::Add(0)).await;
        assert_eq!(reply.unwrap().1, "north");

        let spawning =
            cluster
                .a()
                .spawn_matching::<Tally>(&selector, "tally", &(), Default::default());
        assert_eq!(spawning.await.unwrap().node().as_str(), "north");
    }

    let misspelled = cluster
        .a()
        .actors::<Tally>("taly")
        .unwrap()
        .deadline(Duration::from_millis(50));
    let error = misspelled.get("k").call(&Request::Stop).await.unwrap_err();
    assert!(error.to_string().contains("did you mean"), "{error}");
    cluster.leave().await;
}

#[tokio::test]
async fn new_owner_waits_for_a_backlog_that_outlasts_its_handler_timeout() {
    let cluster = TestCluster::new(2).await;
    let gate = closed_gate();
    let first_host = builder(cluster.a(), &gate).start().await.unwrap();
    let actor = actors(cluster.a()).get("k");
    actor.send(&Request::AddAfterGate(1)).await.unwrap();

    let handler_timeout = Duration::from_millis(200);
    let take_over = async {
        wait_for_hosts(&cluster.nodes, 0).await;
        let second = builder(cluster.b(), &gate).handler_timeout(handler_timeout);
        second.start().await.unwrap();
        wait_for_hosts(&cluster.nodes, 1).await;

        let early = tokio::time::timeout(3 * handler_timeout, total(&actor)).await;
        assert!(early.is_err(), "the key runs on both hosts");
        gate.add_permits(1);
    };
    tokio::join!(first_host.drain(), take_over);

    assert_eq!(actor.call(&Request::Add(0)).await.unwrap().1, "b");
    cluster.leave().await;
}

/// Leaves a message waiting for `gate` on `a`, and then moves its key to a new host on `b`.
async fn move_busy_key(
    cluster: &TestCluster,
    gate: &Arc<Semaphore>,
    message: Request,
) -> (KeyedActor<Tally>, KeyedHost) {
    builder(cluster.a(), gate).start().await.unwrap();
    let second = builder(cluster.b(), gate).start().await.unwrap();
    wait_for_hosts(&cluster.nodes, 2).await;

    let actors = actors(cluster.a());
    let is_on_b = |key: &String| actors.hosts(key)[0].record.node.as_str() == "b";
    let actor = actors.get((0..99).map(|key| key.to_string()).find(is_on_b).unwrap());

    second.pause();
    wait_for_hosts(&cluster.nodes, 1).await;
    assert_eq!(actor.call(&Request::Add(0)).await.unwrap().1, "a");
    actor.send(&message).await.unwrap();
    second.resume();
    wait_for_hosts(&cluster.nodes, 2).await;
    (actor, second)
}

#[tokio::test]
async fn messages_to_itself_follow_an_actor_whose_old_host_advertises_the_handover() {
    let cluster = TestCluster::new(2).await;
    let gate = closed_gate();
    let (actor, _) = move_busy_key(&cluster, &gate, Request::Steps(10)).await;
    let is_advertised = || {
        let hosts = actors(cluster.b()).hosts(actor.key());
        let mut instances = hosts[1].record.instances.iter();
        instances.any(|instance| instance.labels.contains_key("handing-over"))
    };
    wait_until("the handover is advertised", is_advertised).await;

    gate.add_permits(10);
    wait_until("every step runs", || gate.available_permits() == 0).await;
    assert_eq!(total(&actor).await, 8, "the old host runs only its backlog");
    wait_until("the handover ends", || !is_advertised()).await;
    cluster.leave().await;
}

#[tokio::test]
async fn host_that_drains_during_a_handover_returns_its_messages() {
    let cluster = TestCluster::new(2).await;
    let gate = closed_gate();
    let (actor, second) = move_busy_key(&cluster, &gate, Request::AddAfterGate(1)).await;

    actor.send(&Request::Add(10)).await.unwrap();
    with_timeout("the new host drains", second.drain()).await;

    gate.add_permits(1);
    assert_eq!(total(&actor).await, 11);
    cluster.leave().await;
}

#[test]
fn handler_is_cancellable_by_default() {
    assert!(Counter { sum: 0 }.is_cancellable(&1));
}

#[test]
fn argument_lists_from_python_decode_as_variants() {
    #[derive(Debug, PartialEq, Deserialize)]
    enum Call {
        F { x: u8, y: u8 },
    }

    // `F(1, 2)`, `F(1, y=2)` and `F(x=1, y=2)`, with the name in bytes.
    for arguments in [
        &b"\x92\x01\x02"[..],
        b"\x82\x00\x01\xa1y\x02",
        b"\x82\xa1x\x01\xa1y\x02",
    ] {
        let request = [b"\x81\xc4\x01F", arguments].concat();
        assert_eq!(
            crate::call::codec::decode(&request),
            Ok(Call::F { x: 1, y: 2 })
        );
    }
}

#[cfg(feature = "durable")]
mod durable {
    use serde::de::DeserializeOwned;

    use super::*;

    impl Durable for Tally {
        type State = u64;

        fn state(&mut self) -> &mut u64 {
            &mut self.total
        }
    }

    async fn host(cluster: &TestCluster, mesh: &Mesh, gate: &Arc<Semaphore>) -> KeyedHost {
        let dir = cluster.dir.path().join("store");
        let store = StateStore::open(dir.to_str().unwrap()).await.unwrap();
        builder(mesh, gate).durable(&store).start().await.unwrap()
    }

    #[tokio::test]
    async fn state_survives_its_node_and_a_failed_request_changes_nothing() {
        let cluster = TestCluster::new(3).await;
        host(&cluster, cluster.b(), &closed_gate()).await;
        host(&cluster, cluster.c(), &closed_gate()).await;
        wait_for_hosts(&cluster.nodes, 2).await;
        let actor = actors(cluster.a()).idempotent().get("k");

        let (_, node) = actor.call(&Request::Add(2)).await.unwrap();
        actor.call(&Request::AddAndFail(10)).await.unwrap_err();
        assert_eq!(total(&actor).await, 2);

        kill(if node == "b" {
            cluster.b()
        } else {
            cluster.c()
        })
        .await;
        let (total, new_node) = actor.call(&Request::Add(0)).await.unwrap();
        assert_eq!((total, new_node == node), (2, false));
        cluster.leave().await;
    }

    #[tokio::test]
    async fn running_request_finishes_before_its_key_moves_on_a_join_or_a_drain() {
        let cluster = TestCluster::new(2).await;
        let gate = closed_gate();
        let first_host = host(&cluster, cluster.a(), &gate).await;
        let all = (0..20).map(|key| actors(cluster.a()).get(key.to_string()));
        let all: Vec<_> = all.collect();

        for (round, drains) in [(1, false), (2, true)] {
            let hold = |actor| KeyedActor::stream(actor, &Request::AddAfterGate(1));
            let running = join_all(all.iter().map(hold)).await;
            let change = async {
                if drains {
                    first_host.drain().await;
                } else {
                    host(&cluster, cluster.b(), &gate).await;
                }
            };
            let read = async {
                wait_for_hosts(&cluster.nodes, if drains { 1 } else { 2 }).await;
                for actor in &all {
                    actor.send(&Request::Add(10)).await.unwrap();
                }
                // Time for a new owner to overtake the running request, if it does not wait.
                tokio::time::sleep(Duration::from_millis(200)).await;
                gate.add_permits(all.len());
                for replies in running {
                    replies.unwrap().collect_all().await.unwrap();
                }
            };
            with_timeout("the keys move", futures::future::join(change, read)).await;

            for actor in &all {
                assert_eq!(total(actor).await, 11 * round);
            }
        }
        assert_eq!(first_host.num_activations(), 0);
        cluster.leave().await;
    }

    #[tokio::test]
    async fn queued_messages_and_reminders_survive_a_drain() {
        let cluster = TestCluster::new(2).await;
        let gate = closed_gate();
        let first_host = host(&cluster, cluster.a(), &gate).await;
        let actor = actors(cluster.a()).get("k");

        // The handler is not cancellable, so it outlives its caller.
        drop(actor.stream(&Request::AddAfterGate(1)).await.unwrap());
        actor.send(&Request::Add(10)).await.unwrap();
        for request in [Request::Panic, Request::AddAfterGate(100)] {
            let later = Request::SendAfter(Duration::ZERO, Box::new(request));
            actor.send(&later).await.unwrap();
        }
        let release = async {
            wait_for_hosts(&cluster.nodes, 0).await;
            gate.add_permits(2);
        };
        tokio::join!(first_host.drain(), release);
        assert_eq!(gate.available_permits(), 1);

        host(&cluster, cluster.b(), &gate).await;
        wait_until("the reminder fires", || gate.available_permits() == 0).await;
        assert_eq!(total(&actor).await, 111);
        cluster.leave().await;
    }

    #[tokio::test]
    async fn messages_to_itself_outlive_the_drain_of_the_only_host() {
        let cluster = TestCluster::new(2).await;
        let gate = closed_gate();
        let first_host = host(&cluster, cluster.a(), &gate).await;
        let actor = actors(cluster.a()).get("k");

        actor.send(&Request::Steps(10)).await.unwrap();
        let release = async {
            wait_for_hosts(&cluster.nodes, 0).await;
            gate.add_permits(10);
        };
        tokio::join!(first_host.drain(), release);

        host(&cluster, cluster.b(), &gate).await;
        wait_until("every step runs", || gate.available_permits() == 0).await;
        assert_eq!(total(&actor).await, 10);
        cluster.leave().await;
    }

    #[tokio::test]
    async fn cancellation_reaches_nested_calls_and_rolls_their_states_back() {
        let cluster = TestCluster::new(1).await;
        let gate = Arc::new(Semaphore::new(1));
        host(&cluster, cluster.a(), &gate).await;
        let [outer, inner] = ["outer", "inner"].map(|key| actors(cluster.a()).get(key));

        let request = Request::AddAndWait(vec!["inner".to_owned()]);
        tokio::select! {
            result = outer.call(&request) => panic!("{result:?}"),
            () = wait_until("the inner call runs", || gate.available_permits() == 0) => {}
        }

        assert_eq!([total(&outer).await, total(&inner).await], [0, 0]);
        cluster.leave().await;
    }

    #[tokio::test]
    async fn stopped_actor_is_listed_until_it_is_deleted() {
        let cluster = TestCluster::new(1).await;
        let host = host(&cluster, cluster.a(), &closed_gate()).await;
        let actor = actors(cluster.a()).get("k");
        let list_after = async |request| {
            actor.call(&request).await.unwrap();
            wait_until("the actor stops", || host.num_activations() == 0).await;
            cluster.a().list_actors(KIND, None).await.unwrap()
        };

        actor.call(&Request::Add(1)).await.unwrap();
        let never = Request::SendAfter(Duration::MAX, Box::new(Request::Stop));
        actor.call(&never).await.unwrap();
        let saved = ActorInfo {
            key: "k".to_owned(),
            state_bytes: Some(1),
            next_reminder: Some(u64::MAX),
            ..ActorInfo::default()
        };
        assert_eq!(list_after(Request::Stop).await, [saved]);

        assert_eq!(list_after(Request::Delete).await, []);
        assert_eq!(total(&actor).await, 0);
        cluster.leave().await;
    }

    /// Sets a timer on every activation, and replaces its state on request.
    struct Register<S>(S);

    impl<S: Serialize + DeserializeOwned + Clone + Send + Sync + 'static> Actor for Register<S> {
        type Request = Option<S>;
        type Reply = S;

        async fn started(&mut self, context: &mut ActorContext<Self>) -> Result<(), RpcError> {
            context.send_after(Duration::MAX, None).map(drop)
        }

        async fn handle(
            &mut self,
            new: Option<S>,
            _: &mut ActorContext<Self>,
        ) -> Result<S, RpcError> {
            if let Some(new) = new {
                self.0 = new;
            }
            Ok(self.0.clone())
        }
    }

    impl<S: Serialize + DeserializeOwned> Durable for Register<S>
    where
        Self: Actor,
    {
        type State = S;

        fn state(&mut self) -> &mut S {
            &mut self.0
        }
    }

    #[tokio::test]
    async fn older_code_sets_timers_and_keeps_a_newer_field() {
        #[derive(Clone, Serialize, Deserialize)]
        struct Older {}
        #[derive(Clone, Serialize, Deserialize)]
        struct Newer {
            added: u8,
        }

        let cluster = TestCluster::new(3).await;
        let dir = cluster.dir.path().join("store");
        let store = StateStore::open(dir.to_str().unwrap()).await.unwrap();
        let call_newer = async |mesh: &Mesh, request| {
            let host = mesh.host(KIND, |_| Register(Newer { added: 0 }));
            let host = host.durable(&store).start().await.unwrap();
            let actor = mesh.actors::<Register<Newer>>(KIND).unwrap().get("k");
            let state = actor.call(&request).await.unwrap();
            host.drain().await;
            state.added
        };
        call_newer(cluster.a(), Some(Newer { added: 7 })).await;

        let host = cluster.b().host(KIND, |_| Register(Older {}));
        let host = host.durable(&store).start().await.unwrap();
        let older = cluster.b().actors::<Register<Older>>(KIND).unwrap();
        older.get("k").call(&None).await.unwrap();
        host.drain().await;

        assert_eq!(call_newer(cluster.c(), None).await, 7);
        cluster.leave().await;
    }

    /// Two clusters with one store are the two sides of a partition.
    #[tokio::test]
    async fn stale_activation_neither_answers_from_old_state_nor_overwrites_new() {
        let mut cluster = TestCluster::new(1).await;
        cluster
            .nodes
            .push(join(&cluster.key, "b", cluster.dir.path(), None).await);
        let gate = closed_gate();
        host(&cluster, cluster.a(), &gate).await;
        host(&cluster, cluster.b(), &gate).await;
        let [left, right] = [cluster.a(), cluster.b()].map(|mesh| actors(mesh).get("k"));

        for expected in 1..=4 {
            let side = if expected % 2 == 0 { &left } else { &right };
            assert_eq!(side.call(&Request::Add(1)).await.unwrap().0, expected);
        }

        let overtaken = left.stream(&Request::AddAfterGate(100)).await.unwrap();
        right.call(&Request::Add(1)).await.unwrap();
        gate.add_permits(1);
        assert!(
            overtaken
                .collect_all()
                .await
                .unwrap_err()
                .may_have_executed()
        );
        assert_eq!([total(&left).await, total(&right).await], [5, 5]);
        cluster.leave().await;
    }
}
