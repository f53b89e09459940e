//! Puts a control loop under supervision.

use futures::FutureExt;
use futures::future::BoxFuture;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::Restart::Permanent;
use starling_cluster::supervision::{Handle, SupervisorError, SupervisorHandle, TaskOwner, child};

/// Runs the future from `start` as the actor `name`, and a new one after each panic.
pub(crate) async fn supervise<F: Future<Output = ()> + Send + 'static>(
    supervisor: &SupervisorHandle,
    name: &'static str,
    start: impl Fn() -> F + Send + Sync + 'static,
) -> Result<(), SupervisorError> {
    let factory = move || (TaskActor, Task(start().boxed()));
    let spec = child(name, name, Permanent, &Handle::new(), factory);
    supervisor.add(spec).await
}

struct TaskActor;

struct Task(BoxFuture<'static, ()>);

enum NoMessage {}

impl ractor::Message for NoMessage {}

impl Actor for TaskActor {
    type Msg = NoMessage;
    type State = TaskOwner;
    type Arguments = Task;

    async fn pre_start(
        &self,
        myself: ActorRef<NoMessage>,
        task: Task,
    ) -> Result<TaskOwner, ActorProcessingErr> {
        let tasks = TaskOwner::new(1, &myself);
        tasks.spawner().spawn(task.0);
        Ok(tasks)
    }
}
