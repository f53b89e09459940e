//! Tests restarts, escalation, shutdown order and resource cleanup with real actors.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};

use super::*;

/// Records its release in a `ResourceTracker` when dropped.
struct ResourceGuard {
    name: &'static str,
    count: Arc<AtomicUsize>,
    released: Arc<Mutex<Vec<&'static str>>>,
}

impl Drop for ResourceGuard {
    fn drop(&mut self) {
        self.count.fetch_sub(1, Ordering::SeqCst);
        self.released.lock().unwrap().push(self.name);
    }
}

#[derive(Clone, Default)]
struct ResourceTracker {
    count: Arc<AtomicUsize>,
    released: Arc<Mutex<Vec<&'static str>>>,
}

impl ResourceTracker {
    fn acquire(&self, name: &'static str) -> ResourceGuard {
        self.count.fetch_add(1, Ordering::SeqCst);
        ResourceGuard {
            name,
            count: self.count.clone(),
            released: self.released.clone(),
        }
    }

    fn live_count(&self) -> usize {
        self.count.load(Ordering::SeqCst)
    }
}

struct TestActor;

enum TestMsg {
    Ping(RpcReplyPort<u32>),
    Panic,
    Fail,
    Hang,
    Cell(RpcReplyPort<ractor::ActorCell>),
}

impl ractor::Message for TestMsg {}

impl Actor for TestActor {
    type Msg = TestMsg;
    type State = ResourceGuard;
    type Arguments = (&'static str, ResourceTracker);

    async fn pre_start(
        &self,
        _myself: ActorRef<TestMsg>,
        (name, tracker): (&'static str, ResourceTracker),
    ) -> Result<ResourceGuard, ActorProcessingErr> {
        Ok(tracker.acquire(name))
    }

    async fn handle(
        &self,
        myself: ActorRef<TestMsg>,
        message: TestMsg,
        _state: &mut ResourceGuard,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            TestMsg::Ping(reply) => reply.send(7).map_err(|_| "caller dropped".into()),
            TestMsg::Cell(reply) => reply
                .send(myself.get_cell())
                .map_err(|_| "caller dropped".into()),
            TestMsg::Panic => panic!("injected"),
            TestMsg::Fail => Err("injected".into()),
            TestMsg::Hang => std::future::pending().await,
        }
    }
}

fn fast_policy() -> RestartPolicy {
    RestartPolicy {
        min_backoff: Duration::from_millis(1),
        stop_timeout: Duration::from_millis(500),
        ..RestartPolicy::default()
    }
}

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "timed out waiting for: {description}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

async fn ping(handle: &Handle<TestMsg>) -> Option<u32> {
    handle
        .call(TestMsg::Ping, Duration::from_secs(5))
        .await
        .ok()
}

async fn spawn_test_actor(
    supervisor: &SupervisorHandle,
    name: &'static str,
    tracker: &ResourceTracker,
    restart: Restart,
) -> Handle<TestMsg> {
    let handle = Handle::new();
    let tracker = tracker.clone();
    supervisor
        .add(child(name, "test", restart, &handle, move || {
            (TestActor, (name, tracker.clone()))
        }))
        .await
        .unwrap();
    handle
}

#[tokio::test(start_paused = true)]
async fn resources_are_released_on_every_exit_path() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();

    type ExitCase = (&'static str, fn(&Handle<TestMsg>));
    let cases: [ExitCase; 6] = [
        ("panic", |handle| handle.cast(TestMsg::Panic).unwrap()),
        ("error", |handle| handle.cast(TestMsg::Fail).unwrap()),
        ("kill", |handle| handle.actor().unwrap().kill()),
        ("kill while busy", |handle| {
            handle.cast(TestMsg::Hang).unwrap();
            handle.actor().unwrap().kill();
        }),
        ("stop", |handle| handle.actor().unwrap().stop(None)),
        ("drain", |handle| handle.actor().unwrap().drain().unwrap()),
    ];

    for (case, terminate) in cases {
        let tracker = ResourceTracker::default();
        let handle = spawn_test_actor(&root, "temporary", &tracker, Restart::Temporary).await;
        assert_eq!(tracker.live_count(), 1, "{case}");

        terminate(&handle);
        wait_until(case, || tracker.live_count() == 0).await;
        wait_until("actor unregistered", || {
            !handle.is_running() && handle.stats().state() == ActorState::Stopped
        })
        .await;
        assert!(ping(&handle).await.is_none(), "{case}");
    }

    // Resources are also released when the parent panics or stops.
    for kill in [true, false] {
        let tracker = ResourceTracker::default();
        let parent = root
            .child_supervisor("parent", fast_policy())
            .await
            .unwrap();
        spawn_test_actor(&parent, "leaf", &tracker, Restart::Temporary).await;

        if kill {
            let panicked = root.registry().inject_panic("parent").await;
            assert!(panicked);
        }
        parent.stop_all().await.ok();
        wait_until("child stopped with its parent", || {
            tracker.live_count() == 0
        })
        .await;
    }

    root.stop_all().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn permanent_child_restarts_and_handle_stays_valid() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let tracker = ResourceTracker::default();
    let handle = spawn_test_actor(&root, "a", &tracker, Restart::Permanent).await;

    for restarts in 1..=3u64 {
        match restarts {
            1 => handle.cast(TestMsg::Panic).unwrap(),
            2 => handle.actor().unwrap().kill(),
            _ => assert!(root.registry().inject_panic("a").await),
        }

        wait_until("restarted", || {
            handle.stats().restarts() == restarts && handle.is_running()
        })
        .await;
        assert_eq!(ping(&handle).await, Some(7));
        assert_eq!(tracker.live_count(), 1);
        assert_eq!(handle.stats().mailbox_depth(), 0);
    }

    let rows = root.registry().snapshot();
    assert_eq!(
        rows.iter().map(|row| row.path.as_str()).collect::<Vec<_>>(),
        ["a", "root"]
    );
    assert_eq!((rows[0].restarts, rows[0].state), (3, ActorState::Running));

    root.stop_all().await.unwrap();
    assert!(root.registry().snapshot().is_empty());
}

#[tokio::test(start_paused = true)]
async fn transient_child_is_not_restarted_after_normal_stop() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let tracker = ResourceTracker::default();
    let handle = spawn_test_actor(&root, "t", &tracker, Restart::Transient).await;
    handle.cast(TestMsg::Fail).unwrap();
    wait_until("restarted after a failure", || {
        handle.stats().restarts() == 1 && handle.is_running()
    })
    .await;
    handle.actor().unwrap().stop(None);
    wait_until("unregistered after a stop", || {
        root.registry().snapshot().len() == 1
    })
    .await;
    assert_eq!(
        root.remove("t").await,
        Err(SupervisorError::Unknown("t".into()))
    );
    root.stop_all().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn exceeding_restart_limit_escalates_and_restarts_subtree() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let branch = root
        .child_supervisor(
            "branch",
            RestartPolicy {
                max_failures: 2,
                ..fast_policy()
            },
        )
        .await
        .unwrap();

    let tracker = ResourceTracker::default();
    let crashing = spawn_test_actor(&branch, "bad", &tracker, Restart::Permanent).await;
    let sibling = spawn_test_actor(&branch, "good", &tracker, Restart::Permanent).await;

    for restarts in 0..3 {
        wait_until("the actor is running", || {
            crashing.is_running() && crashing.stats().restarts() == restarts
        })
        .await;
        crashing.cast(TestMsg::Panic).unwrap();
    }

    wait_until("the branch was restarted", || {
        sibling.stats().restarts() == 1 && sibling.is_running() && crashing.is_running()
    })
    .await;
    assert_eq!(ping(&sibling).await, Some(7));

    let branch_row = root
        .registry()
        .snapshot()
        .into_iter()
        .find(|row| row.path == "branch")
        .unwrap();
    assert_eq!(branch_row.restarts, 1);

    root.stop_all().await.unwrap();
    wait_until("resources released", || tracker.live_count() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn root_stops_when_restart_limit_is_exceeded() {
    let root = SupervisorHandle::root(
        ActorRegistry::default(),
        RestartPolicy {
            max_failures: 0,
            ..fast_policy()
        },
    )
    .await
    .unwrap();
    let tracker = ResourceTracker::default();
    let handle = spawn_test_actor(&root, "a", &tracker, Restart::Permanent).await;
    handle.cast(TestMsg::Panic).unwrap();
    tokio::time::timeout(Duration::from_secs(20), root.stopped())
        .await
        .unwrap();
    wait_until("resources released", || tracker.live_count() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn tree_stops_in_reverse_order_and_kills_hung_child() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let tracker = ResourceTracker::default();
    spawn_test_actor(&root, "first", &tracker, Restart::Permanent).await;
    let branch = root
        .child_supervisor("branch", fast_policy())
        .await
        .unwrap();
    spawn_test_actor(&branch, "leaf-1", &tracker, Restart::Permanent).await;
    spawn_test_actor(&branch, "leaf-2", &tracker, Restart::Permanent).await;
    spawn_test_actor(&root, "last", &tracker, Restart::Permanent).await;
    root.stop_all().await.unwrap();
    assert_eq!(
        *tracker.released.lock().unwrap(),
        ["last", "leaf-2", "leaf-1", "first"]
    );

    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let hung = spawn_test_actor(&root, "hung", &tracker, Restart::Permanent).await;
    hung.cast(TestMsg::Hang).unwrap();
    tokio::time::timeout(Duration::from_secs(20), root.stop_all())
        .await
        .unwrap()
        .unwrap();
    wait_until("resources released", || tracker.live_count() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn add_rejects_duplicate_name_and_failed_start() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let tracker = ResourceTracker::default();
    spawn_test_actor(&root, "a", &tracker, Restart::Permanent).await;
    let second = Handle::<TestMsg>::new();
    let child_handle = second.clone();
    let child_tracker = tracker.clone();
    let spec = child("a", "test", Restart::Permanent, &child_handle, move || {
        (TestActor, ("a", child_tracker.clone()))
    });
    assert_eq!(
        root.add(spec).await,
        Err(SupervisorError::Duplicate("a".into()))
    );

    let failing = Handle::<FailingMsg>::new();
    let spec = child("no", "failing", Restart::Permanent, &failing, || {
        (FailingActor, ())
    });
    let error = root.add(spec).await.unwrap_err().to_string();
    assert!(error.contains("no such port"), "{error}");
    assert_eq!(root.registry().snapshot().len(), 2);
    assert_eq!(root.remove("a").await, Ok(()));
    assert_eq!(tracker.live_count(), 0);
    root.stop_all().await.unwrap();
}

struct FailingActor;
struct FailingMsg;
impl ractor::Message for FailingMsg {}

impl Actor for FailingActor {
    type Msg = FailingMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _myself: ActorRef<FailingMsg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        Err("no such port".into())
    }
}

#[tokio::test]
async fn drain_processes_all_enqueued_messages() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();

    let handled = Arc::new(AtomicUsize::new(0));
    let handle = Handle::<CountMsg>::new();
    let child_count = handled.clone();
    let spec = child("count", "counter", Restart::Temporary, &handle, move || {
        (Counter, child_count.clone())
    });
    root.add(spec).await.unwrap();

    let sender = handle.clone();
    let sending = starling_platform::thread::spawn_blocking(move || {
        (0..100_000)
            .filter(|_| sender.cast(CountMsg).is_ok())
            .count()
    });
    wait_until("over 100 messages are handled", || {
        handled.load(Ordering::Relaxed) > 100
    })
    .await;

    let actor = handle.actor().unwrap();
    actor
        .drain_and_wait(Some(Duration::from_secs(20)))
        .await
        .unwrap();
    assert_eq!(sending.await.unwrap(), handled.load(Ordering::Relaxed));

    root.stop_all().await.unwrap();
}

struct Counter;
struct CountMsg;
impl ractor::Message for CountMsg {}

impl Actor for Counter {
    type Msg = CountMsg;
    type State = Arc<AtomicUsize>;
    type Arguments = Arc<AtomicUsize>;

    async fn pre_start(
        &self,
        _myself: ActorRef<CountMsg>,
        count: Arc<AtomicUsize>,
    ) -> Result<Arc<AtomicUsize>, ActorProcessingErr> {
        Ok(count)
    }

    async fn handle(
        &self,
        _myself: ActorRef<CountMsg>,
        _message: CountMsg,
        count: &mut Arc<AtomicUsize>,
    ) -> Result<(), ActorProcessingErr> {
        count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn task_set_is_bounded_and_aborts_on_owner_drop() {
    let tasks = TaskSpawner::closed(2);
    assert!(!tasks.spawn(async {}));
    let owner = TaskOwner::open(&tasks);
    let tracker = ResourceTracker::default();
    for _ in 0..2 {
        let guard = tracker.acquire("task");
        assert!(tasks.spawn(async move {
            std::future::pending::<()>().await;
            drop(guard);
        }));
    }
    assert!(!tasks.spawn(async {}), "a full set must reject tasks");
    drop(owner);
    wait_until("aborted", || tracker.live_count() == 0).await;
    assert!(!tasks.spawn(async {}), "a closed set must reject tasks");
}

/// Starts a supervised actor and returns its handle and its current instance.
async fn spawn_supervised(root: &SupervisorHandle) -> (Handle<TestMsg>, ractor::ActorCell) {
    let handle = spawn_test_actor(
        root,
        "owner",
        &ResourceTracker::default(),
        Restart::Transient,
    )
    .await;
    let cell = handle
        .call(TestMsg::Cell, Duration::from_secs(20))
        .await
        .unwrap();
    (handle, cell)
}

#[tokio::test(start_paused = true)]
async fn task_panic_restarts_the_owner_even_during_a_handler() {
    let root = SupervisorHandle::root(ActorRegistry::default(), fast_policy())
        .await
        .unwrap();
    let (handle, cell) = spawn_supervised(&root).await;
    handle.cast(TestMsg::Hang).unwrap();
    let owner = TaskOwner::new(1, &cell);
    assert!(owner.spawner().spawn(async { panic!("injected") }));
    wait_until("the owner restarts", || handle.stats().restarts() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn isolated_task_panic_leaves_other_tasks_running() {
    let owner = TaskOwner::isolated(2);
    let tasks = owner.spawner();
    assert!(tasks.spawn(std::future::pending()));
    assert!(tasks.spawn(async { panic!("injected") }));
    wait_until("one task remains", || tasks.len() == 1).await;
}

#[tokio::test(start_paused = true)]
async fn full_task_set_recovers_without_another_spawn() {
    let owner = TaskOwner::isolated(1);
    let tasks = owner.spawner();
    assert!(tasks.spawn(async {}));
    assert!(tasks.is_full());
    wait_until("the finished task is reaped", || !tasks.is_full()).await;
}
