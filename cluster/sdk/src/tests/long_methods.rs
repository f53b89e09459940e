//! Tests for checkpoints, read-only requests, and the report of a store that cannot write.

use std::sync::Arc;

use object_store::memory::InMemory;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::*;

const KIND: &str = "job";
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Debug, Clone, Serialize, Deserialize)]
enum Step {
    Add(u64),
    Checkpoint,
    /// Saves a checkpoint, and carries on if that fails.
    TryCheckpoint,
    /// Adds a permit to `arrivals`, and takes one from `gate`.
    Wait,
    /// Waits, adds one and saves a checkpoint, until the total is reached.
    CountTo(u64),
    Sleep(Duration),
    /// Adds the seconds for which the handler's calls may run.
    AddTimeLeft,
    SetTimer(Duration, Vec<Step>),
    CancelTimer,
    Delete,
    Fail,
    Panic,
}
use Step::*;

#[derive(Serialize, Deserialize)]
enum Request {
    Write(Vec<Step>),
    Read(Vec<Step>),
}
use Request::*;

struct Control {
    arrivals: Semaphore,
    gate: Semaphore,
}

struct Job {
    total: u64,
    control: Arc<Control>,
}

impl Job {
    async fn wait(&mut self) {
        self.control.arrivals.add_permits(1);
        self.control.gate.acquire().await.unwrap().forget();
    }
}

impl Actor for Job {
    type Request = Request;
    type Reply = u64;

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<u64, RpcError> {
        let (Write(steps) | Read(steps)) = request;
        for step in steps {
            match step {
                Add(amount) => self.total += amount,
                Checkpoint => context.checkpoint(self).await?,
                TryCheckpoint => drop(context.checkpoint(self).await),
                Wait => self.wait().await,
                CountTo(last) => {
                    while self.total < last {
                        self.wait().await;
                        self.total += 1;
                        context.checkpoint(self).await?;
                    }
                }
                Sleep(time) => tokio::time::sleep(time).await,
                AddTimeLeft => {
                    let call = current_call().unwrap();
                    let time_left = call.time_left().unwrap().min(call.child().time_left);
                    self.total += time_left.as_secs_f64().round() as u64;
                }
                SetTimer(delay, steps) => {
                    context.set_timer(Timer::named("timer"), delay, Write(steps))?;
                }
                CancelTimer => context.cancel_timer(&Timer::named("timer")),
                Delete => context.delete(),
                Fail => return Err(RpcError::internal("injected")),
                Panic => panic!("injected panic"),
            }
        }
        Ok(self.total)
    }
}

impl Durable for Job {
    type State = u64;

    fn state(&mut self) -> &mut u64 {
        &mut self.total
    }
}

struct Fixture {
    cluster: TestCluster,
    store: StateStore,
    control: Arc<Control>,
}

impl Fixture {
    async fn new(num_nodes: usize) -> Self {
        Self {
            cluster: TestCluster::new(num_nodes).await,
            store: StateStore::new(Arc::new(InMemory::new())).await.unwrap(),
            control: Arc::new(Control {
                arrivals: Semaphore::new(0),
                gate: Semaphore::new(0),
            }),
        }
    }

    fn volatile(&self, mesh: &Mesh) -> HostBuilder<Job> {
        let control = self.control.clone();
        mesh.host(KIND, move |_| Job {
            total: 0,
            control: control.clone(),
        })
    }

    fn durable(&self, mesh: &Mesh) -> HostBuilder<Job> {
        let host = self.volatile(mesh).durable(&self.store);
        host.read_only(|request| matches!(request, Read(_)))
    }

    async fn host(&self, mesh: &Mesh) -> (KeyedHost, KeyedActor<Job>) {
        (self.durable(mesh).start().await.unwrap(), job(mesh, "k"))
    }

    /// Returns once a handler waits at the gate.
    async fn arrival(&self) {
        let arrived = with_timeout("a handler waits", self.control.arrivals.acquire());
        arrived.await.unwrap().forget();
    }

    fn release(&self) {
        self.control.gate.add_permits(1);
    }
}

fn job(mesh: &Mesh, key: &str) -> KeyedActor<Job> {
    mesh.actors(KIND).unwrap().deadline(TEST_TIMEOUT).get(key)
}

async fn write(job: &KeyedActor<Job>, steps: &[Step]) -> Result<u64, CallError> {
    job.call(&Write(steps.to_vec())).await
}

async fn read(job: &KeyedActor<Job>) -> u64 {
    job.call(&Read(Vec::new())).await.unwrap()
}

/// A listing fails until `mesh` knows that an earlier host has gone.
async fn next_reminder(mesh: &Mesh) -> Option<u64> {
    let listed = async {
        loop {
            match mesh.list_actors(KIND, Some("k")).await {
                Ok(actors) => break actors[0].next_reminder,
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    };
    test_clock::fast_forward(with_timeout("the actor is listed", listed)).await
}

#[tokio::test]
async fn error_panic_timeout_and_cancellation_return_to_the_last_checkpoint() {
    let test = Fixture::new(1).await;
    let mesh = test.cluster.a();
    let host = test.durable(mesh).handler_timeout(Duration::from_secs(1));
    host.start().await.unwrap();
    let steps = |end| [Add(1), Checkpoint, Add(2), Checkpoint, Add(100), end];

    let canceled = job(mesh, "canceled");
    let waiting = steps(Wait);
    tokio::select! {
        result = write(&canceled, &waiting) => panic!("{result:?}"),
        () = test.arrival() => {}
    }
    assert_eq!(write(&canceled, &[]).await.unwrap(), 3);

    for end in [Fail, Panic, Sleep(HOUR)] {
        let job = job(mesh, &format!("{end:?}"));
        write(&job, &steps(end)).await.unwrap_err();
        assert_eq!([write(&job, &[]).await.unwrap(), read(&job).await], [3, 3]);
    }
    test.cluster.leave().await;
}

#[tokio::test]
async fn checkpoint_restarts_the_handler_timeout_and_the_deadline_of_a_message() {
    let test = Fixture::new(1).await;
    let mesh = test.cluster.a();
    let host = test.durable(mesh).handler_timeout(Duration::from_secs(1));
    host.start().await.unwrap();
    let job = job(mesh, "k");

    let mut steps = vec![[Sleep(Duration::from_millis(400)), Checkpoint]; 4].concat();
    steps.push(AddTimeLeft);
    job.send(&Write(steps)).await.unwrap();
    assert_eq!(write(&job, &[]).await.unwrap(), 600);
    test.cluster.leave().await;
}

#[tokio::test]
async fn reminder_resumes_from_its_checkpoint_after_a_crash_beside_its_successor() {
    let test = Fixture::new(2).await;
    let (_, first) = test.host(test.cluster.b()).await;
    let run = vec![SetTimer(HOUR, Vec::new()), CountTo(3)];
    write(&first, &[SetTimer(Duration::ZERO, run)])
        .await
        .unwrap();
    test.arrival().await;
    test.release();
    test.arrival().await;
    kill(test.cluster.b()).await;

    let (_, job) = test.host(test.cluster.a()).await;
    for saved in [1, 2] {
        test.arrival().await;
        assert_eq!(read(&job).await, saved);
        test.release();
    }

    assert_eq!(write(&job, &[]).await.unwrap(), 3);
    let now = actor::definition::unix_time().as_secs();
    assert!(next_reminder(test.cluster.a()).await.unwrap() > now);
    test.cluster.leave().await;
}

#[tokio::test]
async fn reminder_that_fails_after_saving_its_successor_can_be_canceled() {
    let test = Fixture::new(1).await;
    let (_, job) = test.host(test.cluster.a()).await;
    let run = vec![SetTimer(HOUR, Vec::new()), Checkpoint, Wait, Fail];
    write(&job, &[SetTimer(Duration::ZERO, run)]).await.unwrap();
    test.arrival().await;
    test.control.gate.add_permits(1_000);

    write(&job, &[CancelTimer]).await.unwrap();
    assert_eq!(next_reminder(test.cluster.a()).await, None);
    test.cluster.leave().await;
}

#[tokio::test]
async fn drain_moves_a_reminder_at_its_next_checkpoint_and_reads_continue() {
    let test = Fixture::new(2).await;
    let (first_host, job) = test.host(test.cluster.a()).await;
    write(&job, &[SetTimer(Duration::ZERO, vec![CountTo(2)])])
        .await
        .unwrap();
    test.arrival().await;

    let take_over = async {
        test.host(test.cluster.b()).await;
        assert_eq!(read(&job).await, 0);
        test.release();
    };
    let moved = async { tokio::join!(biased; first_host.drain(), take_over) };
    with_timeout("the key moves before its reminder is done", moved).await;

    test.arrival().await;
    assert_eq!(read(&job).await, 1);
    test.release();
    assert_eq!(write(&job, &[]).await.unwrap(), 2);
    assert_eq!(next_reminder(test.cluster.b()).await, None);
    test.cluster.leave().await;
}

#[tokio::test]
async fn drain_lets_a_call_with_checkpoints_finish() {
    let test = Fixture::new(1).await;
    let (host, job) = test.host(test.cluster.a()).await;

    let drain = async {
        test.arrival().await;
        tokio::join!(biased; host.drain(), async { test.control.gate.add_permits(3) });
    };
    let (total, ()) = tokio::join!(write(&job, &[CountTo(3)]), drain);
    assert_eq!(total.unwrap(), 3);
    test.cluster.leave().await;
}

/// Two clusters with one store are the two sides of a partition.
#[tokio::test]
async fn fenced_checkpoint_fails_its_request_even_if_the_handler_ignores_it() {
    let mut test = Fixture::new(1).await;
    let other = join(&test.cluster.key, "b", test.cluster.dir.path(), None).await;
    test.cluster.nodes.push(other);
    let (_, left) = test.host(test.cluster.a()).await;
    let (_, right) = test.host(test.cluster.b()).await;

    for (change, expected) in [(100, 1), (0, 2)] {
        let overtake = async {
            test.arrival().await;
            write(&right, &[Add(1)]).await.unwrap();
            test.release();
        };
        let steps = [Wait, Add(change), TryCheckpoint];
        let (overtaken, ()) = tokio::join!(write(&left, &steps), overtake);

        let error = overtaken.unwrap_err();
        assert!(error.to_string().contains("another activation"), "{error}");
        assert_eq!(write(&left, &[]).await.unwrap(), expected);
    }
    test.cluster.leave().await;
}

#[tokio::test]
async fn read_sees_only_saved_state_and_waits_for_no_other_request() {
    let test = Fixture::new(1).await;
    let (host, job) = test.host(test.cluster.a()).await;
    assert_eq!((read(&job).await, host.num_activations()), (0, 0));

    job.send(&Read(vec![Sleep(HOUR)])).await.unwrap();
    let steps = vec![Add(1), Wait, Checkpoint, Add(10), Wait];
    job.send(&Write(steps)).await.unwrap();
    for saved in [0, 1] {
        test.arrival().await;
        assert_eq!(read(&job).await, saved);
        test.release();
    }

    assert_eq!([write(&job, &[]).await.unwrap(), read(&job).await], [11; 2]);
    test.cluster.leave().await;
}

#[tokio::test]
async fn read_that_changes_anything_fails() {
    let test = Fixture::new(1).await;
    let (_, job) = test.host(test.cluster.a()).await;
    write(&job, &[Add(1)]).await.unwrap();

    for step in [Add(1), Checkpoint, SetTimer(HOUR, Vec::new()), Delete] {
        let error = job.call(&Read(vec![step])).await.unwrap_err();
        assert!(error.to_string().contains("read-only"), "{error}");
    }
    job.call(&Read(vec![Panic])).await.unwrap_err();

    assert_eq!([write(&job, &[]).await.unwrap(), read(&job).await], [1, 1]);
    assert_eq!(next_reminder(test.cluster.a()).await, None);
    test.cluster.leave().await;
}

#[tokio::test]
async fn checkpoints_and_reads_need_a_store() {
    let test = Fixture::new(1).await;
    let mesh = test.cluster.a();
    let refused = test.volatile(mesh).read_only(|_| true).start().await;
    assert!(refused.unwrap_err().to_string().contains("`durable`"));

    test.volatile(mesh).start().await.unwrap();
    let error = write(&job(mesh, "k"), &[Checkpoint]).await.unwrap_err();
    assert!(error.to_string().contains("with a store"), "{error}");
    test.cluster.leave().await;
}

#[tokio::test]
async fn node_reports_a_lost_store_until_it_returns() {
    let mut test = Fixture::new(1).await;
    let [location, elsewhere] =
        ["store", "elsewhere"].map(|name| test.cluster.dir.path().join(name));
    test.store = StateStore::open(location.to_str().unwrap()).await.unwrap();
    let mesh = test.cluster.a();
    let (_, job) = test.host(mesh).await;
    let is_reported = || mesh.local_record().write_errors.contains_key("actor-store");

    write(&job, &[Add(1)]).await.unwrap();
    assert!(!is_reported());

    std::fs::rename(&location, &elsewhere).unwrap();
    write(&job, &[Add(1)]).await.unwrap_err();
    test_clock::fast_forward(wait_until("the store is reported", is_reported)).await;

    std::fs::rename(&elsewhere, &location).unwrap();
    test_clock::fast_forward(wait_until("the report ends", || !is_reported())).await;
    assert_eq!(write(&job, &[]).await.unwrap(), 1);
    test.cluster.leave().await;
}
