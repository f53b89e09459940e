//! Tests for one-way messages to remote actors.

use std::sync::{Arc, Mutex};

use tokio::sync::Semaphore;

use super::*;

/// Records one message per semaphore permit.
struct SlowActor {
    received: Arc<Mutex<Vec<u32>>>,
    permits: Arc<Semaphore>,
}

impl Actor for SlowActor {
    type Request = u32;
    type Reply = Option<String>;

    async fn handle(
        &mut self,
        number: u32,
        _: &mut ActorContext<Self>,
    ) -> Result<Option<String>, RpcError> {
        assert!(number != u32::MAX, "injected panic");
        if let Ok(permit) = self.permits.acquire().await {
            permit.forget();
        }
        self.received.lock().unwrap().push(number);
        Ok(current_call().and_then(|call| call.context.baggage.get("user").map(str::to_owned)))
    }
}

async fn spawn(
    cluster: &TestCluster,
    permits: usize,
) -> (RemoteActor<SlowActor>, Arc<Mutex<Vec<u32>>>, Arc<Semaphore>) {
    let received = Arc::<Mutex<Vec<u32>>>::default();
    let permits = Arc::new(Semaphore::new(permits));
    let actor_received = received.clone();
    let actor_permits = permits.clone();
    let constructor = move || SlowActor {
        received: actor_received.clone(),
        permits: actor_permits.clone(),
    };
    cluster
        .b()
        .spawn("slow", Restart::Permanent, constructor)
        .await
        .unwrap();
    (
        cluster.a().actor_on(cluster.b().node(), "slow").unwrap(),
        received,
        permits,
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_arrive_in_order_and_outbox_is_bounded() {
    let cluster = TestCluster::new(2).await;
    let (slow, received, permits) = spawn(&cluster, 0).await;

    // Send until every buffer is full: the actor's mailbox, the stream's flow-control window and
    // the sender's outbox.
    let mut sent = 0;
    let fill = async {
        loop {
            match slow.send(&sent) {
                Ok(()) => sent += 1,
                Err(error) => {
                    assert_eq!(
                        (&error, error.retry_advice()),
                        (&SendError::Full, RetryAdvice::RetryAfter(100))
                    );
                    if sent >= 2_112 {
                        break;
                    }
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
    };
    with_timeout("the outbox is full", fill).await;
    assert!(sent <= 2_200, "{sent} messages queued");

    permits.add_permits(10_000);
    wait_until("all messages arrive", || {
        received.lock().unwrap().len() == sent as usize
    })
    .await;
    assert_eq!(*received.lock().unwrap(), (0..sent).collect::<Vec<_>>());

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_reach_a_restarted_actor() {
    let cluster = TestCluster::new(2).await;
    let (slow, received, _permits) = spawn(&cluster, 1_000).await;
    slow.call(&u32::MAX).await.unwrap_err();

    // Messages sent during the crash may be lost, so wait for the restart.
    let row = || {
        cluster
            .b()
            .actor_registry()
            .snapshot()
            .into_iter()
            .find(|row| row.path == "sdk/slow")
            .unwrap()
    };
    wait_until("actor restarts", || {
        row().restarts == 1 && row().state.label() == "running"
    })
    .await;

    for number in 0..10 {
        slow.send(&number).unwrap();
    }
    wait_until("all messages arrive", || {
        received.lock().unwrap().len() == 10
    })
    .await;

    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn send_fails_for_missing_actor_or_dead_node() {
    let cluster = TestCluster::new(2).await;
    let (slow, _received, _permits) = spawn(&cluster, 1_000).await;

    let missing = cluster
        .a()
        .actor_on::<SlowActor>(cluster.b().node(), "missing")
        .unwrap();
    // The first send succeeds, because the failure is detected asynchronously.
    missing.send(&1).unwrap();
    let rejection = async {
        loop {
            match missing.send(&2) {
                Ok(()) => tokio::time::sleep(Duration::from_millis(1)).await,
                Err(error) => return error,
            }
        }
    };
    let rejection = with_timeout("send fails", rejection).await;
    assert_eq!(
        rejection.to_string(),
        "actor \"missing\" not found on node b"
    );

    let node = cluster.b().node().clone();
    kill(cluster.b()).await;
    wait_until("b is down", || cluster.a().snapshot().node(&node).is_none()).await;
    let node_down_error = slow.send(&1).unwrap_err();
    assert_eq!(
        node_down_error,
        SendError::Directory(DirectoryError::Down(node))
    );
    assert_eq!(node_down_error.retry_advice(), RetryAdvice::RetryElsewhere);

    with_timeout(
        "outboxes are empty",
        crate::server::drain::DrainState::from_mesh(cluster.a())
            .outgoing
            .wait_idle(),
    )
    .await;
    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leave_flushes_outboxes() {
    let cluster = TestCluster::new(2).await;
    let (slow, received, _permits) = spawn(&cluster, 10_000).await;
    for number in 0..500 {
        slow.send(&number).unwrap();
    }
    cluster.a().leave_with_timeout(TEST_TIMEOUT).await;
    wait_until("all messages arrive", || {
        received.lock().unwrap().len() == 500
    })
    .await;
    assert_eq!(slow.send(&1), Err(SendError::Closed));
    cluster.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_carry_the_call_context() {
    let cluster = TestCluster::new(2).await;
    let observed_user = Arc::<Mutex<Option<Option<String>>>>::default();
    let actor_user = observed_user.clone();
    let constructor = move || Listener(actor_user.clone());
    cluster
        .b()
        .spawn("listener", Restart::Permanent, constructor)
        .await
        .unwrap();

    let listener = cluster
        .a()
        .actor_on::<Listener>(cluster.b().node(), "listener")
        .unwrap();

    let served = endpoint::<(), ()>(cluster.a(), "relay").serve(move |()| {
        let sent = listener
            .send(&())
            .map_err(|error| RpcError::internal(error.to_string()));
        async move { sent }
    });
    let _served = served.unwrap();

    let relay = endpoint::<(), ()>(cluster.a(), "relay").client();
    let relay = relay.context(|context| context.baggage.set("user", "Ada").unwrap());
    relay.unary(&()).await.unwrap();
    wait_until("message arrives", || {
        observed_user.lock().unwrap().is_some()
    })
    .await;
    assert_eq!(*observed_user.lock().unwrap(), Some(Some("Ada".to_owned())));

    cluster.leave().await;
}

struct Listener(Arc<Mutex<Option<Option<String>>>>);

impl Actor for Listener {
    type Request = ();
    type Reply = ();

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        let user =
            current_call().and_then(|call| call.context.baggage.get("user").map(str::to_owned));
        *self.0.lock().unwrap() = Some(user);
        Ok(())
    }
}
