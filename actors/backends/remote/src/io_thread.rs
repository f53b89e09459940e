//! The thread that has the sockets: a small runtime with a task a call, one for health and one for events.
//!
//! Owned by the engine; dropping [`Io`] ends the thread, its tasks and their connections. Tasks wait when [`NEWS_MAX`] pieces of
//! news are unread, and servers with them. Bounds: [`LAUNCHES_MAX`] calls on their way to it; the engine's limit on sequences.

use crate::task_context::News;
use crate::task_context::Launch;
use crate::task_context::Shared;
use crate::task_context::Bell;
use crate::task_context::Outlet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::request;
use crate::kv_events::subscriber;
use crate::health;
use starling_engine::Waker;

/// News that nobody has read.
const NEWS_MAX: usize = 4_096;
/// Calls that have not been begun.
const LAUNCHES_MAX: usize = 1_024;








/// The thread, as the engine holds it.
pub(crate) struct Io {
    launches: Option<mpsc::Sender<Launch>>,
    news: mpsc::Receiver<News>,
    bell: Arc<Bell>,
    thread: Option<JoinHandle<()>>,
}

impl Io {
    /// Starts it.
    pub(crate) fn start(shared: Shared) -> std::io::Result<Self> {
        let (launches, inbox) = mpsc::channel(LAUNCHES_MAX);
        let (sender, news) = mpsc::channel(NEWS_MAX);
        let bell = Arc::<Bell>::default();
        let outlet = Outlet { news: sender, bell: bell.clone() };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let work = move || {
            runtime.block_on(serve(Arc::new(shared), inbox, outlet));
            // Ends every task, and with it its connection.
            runtime.shutdown_background();
        };
        let thread = std::thread::Builder::new().name("sidecar".to_owned()).spawn(work)?;
        Ok(Self { launches: Some(launches), news, bell, thread: Some(thread) })
    }

    /// What to ring when there is news.
    pub(crate) fn wake_by(&self, wake: Waker) {
        // Told once; news that came before are read in the first step.
        drop(self.bell.wake.set(wake));
    }

    /// Begins a call; gives it back when the thread has no room for it now.
    pub(crate) fn launch(&self, launch: Launch) -> Result<(), Box<Launch>> {
        let Some(launches) = &self.launches else { return Err(Box::new(launch)) };
        launches.try_send(launch).map_err(|error| Box::new(error.into_inner()))
    }

    /// Whether the thread has exited, which only a panic causes.
    pub(crate) fn has_failed(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// All news so far; whoever comes later rings again.
    pub(crate) fn news(&mut self) -> Vec<News> {
        self.bell.rung.store(false, Ordering::SeqCst);
        let mut news = Vec::new();
        while news.len() < NEWS_MAX
            && let Ok(one) = self.news.try_recv()
        {
            news.push(one);
        }
        news
    }
}

impl Drop for Io {
    fn drop(&mut self) {
        drop(self.launches.take());
        // A task that waits for room goes on and sees that nobody reads.
        self.news.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the thread of an engine's sockets panicked");
        }
    }
}

async fn serve(shared: Arc<Shared>, mut launches: mpsc::Receiver<Launch>, outlet: Outlet) {
    let mut tasks = JoinSet::new();
    tasks.spawn(health::watch(shared.clone(), outlet.clone()));
    tasks.spawn(subscriber::listen(shared.clone(), outlet.clone()));
    loop {
        let launched = tokio::select! {
            launched = launches.recv() => launched,
            Some(result) = tasks.join_next() => match result {
                Ok(()) => continue,
                // A task panicked. Ending the thread fails the engine's next step.
                Err(_) => return,
            },
        };
        let Some(mut launch) = launched else { return };
        let (shared, outlet) = (shared.clone(), outlet.clone());
        let given_up = std::mem::replace(&mut launch.given_up, oneshot::channel().1);
        // Dropped when it is given up, and its connection with it.
        tasks.spawn(async move {
            tokio::select! {
                biased;
                _ = given_up => {}
                () = request::run(&shared, launch, &outlet) => {}
            }
        });
    }
}
