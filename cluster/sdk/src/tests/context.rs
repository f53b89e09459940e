//! Tests for call context propagation.

use std::sync::{Arc, Mutex};

use starling_cluster::transport::stream::Context;
use starling_ids::AttemptId;

use super::*;

type CallLog = Arc<Mutex<Vec<(String, Context, Duration)>>>;

fn record_call(calls: &CallLog) {
    let call = current_call().unwrap();
    calls.lock().unwrap().push((
        call.peer.to_string(),
        call.context.clone(),
        call.time_left().unwrap(),
    ));
}

fn customize_context(context: &mut Context) {
    context.tenant = "acme".to_owned();
    context.priority = -4;
    context.attempt = AttemptId(3);
    context.trace_parent =
        Some("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01".to_owned());
    context.baggage.set("user", "Ada").unwrap();
    context.baggage.set("zone", "north").unwrap();
    // The client must ignore this attempt to extend the deadline.
    context.time_left = Duration::from_secs(10_000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn context_and_deadline_propagate_across_three_hops() {
    let cluster = TestCluster::new(3).await;
    let calls = CallLog::default();

    // The last hop is an actor, called from a spawned task.
    cluster.c().register_factory("last", {
        let calls = calls.clone();
        move |(): ()| Ok(LastHop(calls.clone()))
    });
    let last = cluster
        .b()
        .spawn_on::<LastHop>(cluster.c().node(), "last", &())
        .await
        .unwrap();
    let last_path = format!("sdk/{}", last.name());

    let handler_calls = calls.clone();
    let middle = endpoint::<(), u32>(cluster.b(), "middle").serve_stream(move |()| {
        let last = last.clone();
        let handler_calls = handler_calls.clone();
        async move {
            record_call(&handler_calls);
            Ok(emit(move |out| async move {
                let call = current_call().unwrap();
                let mut tasks = tokio::task::JoinSet::new();
                tasks.spawn(call.scope(async move { last.call(&()).await }));
                out.send(tasks.join_next().await.unwrap().unwrap()?).await
            }))
        }
    });
    let _middle = middle.unwrap();
    let client = endpoint::<(), u32>(cluster.a(), "middle").client();
    wait_for_instances(&client, 1).await;

    let handler_calls = calls.clone();
    let first = endpoint::<(), u32>(cluster.a(), "first").serve(move |()| {
        let client = client.clone();
        let handler_calls = handler_calls.clone();
        async move {
            record_call(&handler_calls);
            Ok(client.stream(&()).await?.collect_all().await?[0])
        }
    });
    let _first = first.unwrap();

    let outer = endpoint::<(), u32>(cluster.c(), "first")
        .client()
        .deadline(Duration::from_secs(20))
        .context(customize_context);
    wait_for_instances(&outer, 1).await;
    assert_eq!(outer.unary(&()).await.unwrap(), 42);

    let calls = calls.lock().unwrap().clone();
    assert_eq!(
        calls
            .iter()
            .map(|(peer, ..)| peer.as_str())
            .collect::<Vec<_>>(),
        ["c", "a", "b"]
    );

    // Only an actor's turn is a caller that a cycle could wait for.
    let callers = calls.iter().map(|(_, context, _)| {
        let names = context.callers.iter().map(|(name, _)| name.clone());
        names.collect::<Vec<_>>()
    });
    assert_eq!(Vec::from_iter(callers), [vec![], vec![], vec![last_path]]);

    let mut previous_time_left = Duration::from_secs(20);
    for (peer, context, remaining) in &calls {
        assert_eq!(
            Context {
                time_left: Duration::ZERO,
                callers: Vec::new(),
                ..context.clone()
            },
            expected_context(&calls[0].1),
            "call from {peer}"
        );
        assert!(
            context.time_left < previous_time_left && *remaining <= context.time_left,
            "call from {peer}: {calls:?}"
        );
        previous_time_left = context.time_left;
    }
    assert!(current_call().is_none());

    cluster.leave().await;
}

fn expected_context(first: &Context) -> Context {
    let mut expected = Context::new(first.request, Duration::ZERO);
    customize_context(&mut expected);
    Context {
        time_left: Duration::ZERO,
        ..expected
    }
}

struct LastHop(CallLog);

impl Actor for LastHop {
    type Request = ();
    type Reply = u32;

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<u32, RpcError> {
        record_call(&self.0);
        Ok(42)
    }
}

/// Replies with the tenant and the deadline of its start, and then of each request so far.
#[derive(Default)]
struct Observer(Vec<(String, Option<Duration>)>);

impl Observer {
    fn observe(&mut self) {
        let call = current_call().unwrap();
        let deadline = call.time_left().map(|_| call.context.time_left);
        self.0.push((call.context.tenant.clone(), deadline));
    }
}

impl Actor for Observer {
    type Request = ();
    type Reply = Vec<(String, Option<Duration>)>;

    async fn started(&mut self, _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        self.observe();
        Ok(())
    }

    async fn handle(
        &mut self,
        (): (),
        _: &mut ActorContext<Self>,
    ) -> Result<Self::Reply, RpcError> {
        self.observe();
        Ok(self.0.clone())
    }
}

#[tokio::test]
async fn spawned_actor_starts_outside_the_call_and_gives_a_message_a_new_deadline() {
    let cluster = TestCluster::new(1).await;
    let mut context = Context::new(starling_ids::RequestId(1), Duration::from_secs(20));
    context.tenant = "acme".to_owned();

    let spawn_and_send = async {
        let spawning = cluster
            .a()
            .spawn("observer", Restart::Permanent, Observer::default);
        let observer = spawning.await.unwrap();
        observer.send(()).unwrap();
        observer
    };
    let call = CallInfo::new(cluster.a().node().clone(), context);
    let observer = call.scope(spawn_and_send).await;

    let seen = observer.call(()).await.unwrap();
    assert_eq!(seen[0], (String::new(), None));
    let (tenant, deadline) = &seen[1];
    assert_eq!(tenant, "acme");
    let renewed = Duration::from_secs(21)..=Duration::from_secs(600);
    assert!(deadline.is_some_and(|it| renewed.contains(&it)), "{seen:?}");
    cluster.leave().await;
}
