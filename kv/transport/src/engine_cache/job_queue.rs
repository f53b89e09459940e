//! The saves and loads that wait for one rank's device.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;

use crate::device::Stream;

/// Background jobs get every so many turns at least, because they hold the engine's blocks.
const BACKGROUND_TURN_INTERVAL: u64 = 8;
/// The pause when no job is ready.
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// What a job has done with its turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnOutcome {
    /// It has copied a slice, and has more.
    Copied,
    /// It waits for the engine. The job must limit that wait itself.
    NotReady,
    /// It has finished or failed.
    Ended,
}

/// Copies that run one slice at a time. Dropping an unfinished job fails it.
pub trait SlicedJob: Send {
    /// Copies the next slice if that is possible now.
    fn copy_slice(&mut self, stream: &mut Stream) -> TurnOutcome;
}

/// Decides which job copies the next slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobPriority {
    /// A request waits for the job. Such jobs are scheduled round-robin.
    Foreground,
    /// Such jobs run in the order of their arrival.
    Background,
}

#[derive(Default)]
struct QueueState {
    foreground: VecDeque<Box<dyn SlicedJob>>,
    background: VecDeque<Box<dyn SlicedJob>>,
    num_turns: u64,
    num_running: usize,
    is_closed: bool,
    /// The calls of [`JobQueue::serve`] that wait for a job.
    waiters: Vec<Waker>,
}

impl QueueState {
    fn wake_all(&mut self) {
        self.waiters.drain(..).for_each(Waker::wake);
    }

    fn pop(&mut self) -> Option<(Box<dyn SlicedJob>, JobPriority)> {
        let is_background_turn = self.num_turns.is_multiple_of(BACKGROUND_TURN_INTERVAL);
        if (is_background_turn || self.foreground.is_empty())
            && let Some(job) = self.background.pop_front()
        {
            return Some((job, JobPriority::Background));
        }
        Some((self.foreground.pop_front()?, JobPriority::Foreground))
    }
}

/// Schedules one device's jobs by slice. Callers bound the number of jobs.
#[derive(derive_more::Debug, Default)]
#[debug("JobQueue")]
pub struct JobQueue {
    state: Mutex<QueueState>,
}

impl JobQueue {
    /// Queues `job`, or drops it if the queue is closed.
    pub fn push(&self, job: Box<dyn SlicedJob>, priority: JobPriority) {
        let mut state = self.state.lock();
        match priority {
            _ if state.is_closed => return,
            JobPriority::Foreground => state.foreground.push_back(job),
            JobPriority::Background => state.background.push_back(job),
        }
        state.wake_all();
    }

    /// Drops the queued jobs and all later ones. A running job is dropped after its slice.
    pub fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        let _jobs: Vec<_> = std::iter::from_fn(|| state.pop()).collect();
        drop(state);
    }

    /// Returns the number of turns so far, or `None` if there is no job.
    pub fn progress(&self) -> Option<u64> {
        let state = self.state.lock();
        let num_jobs = state.num_running + state.foreground.len() + state.background.len();
        (num_jobs > 0).then_some(state.num_turns)
    }

    /// Runs jobs until [`JobQueue::interrupt`] is called with `is_stopped`. Blocks the thread for as
    /// long as there are any.
    pub async fn serve(&self, stream: &mut Stream, is_stopped: &AtomicBool) {
        let mut num_idle_turns = 0;
        while let Some((mut job, priority)) = poll_fn(|cx| self.poll_job(cx, is_stopped)).await {
            let _turn = Turn(self);
            let outcome = job.copy_slice(stream);

            let mut state = self.state.lock();
            match priority {
                _ if outcome == TurnOutcome::Ended || state.is_closed => {}
                JobPriority::Foreground => state.foreground.push_back(job),
                JobPriority::Background => state.background.push_front(job),
            }

            num_idle_turns = if outcome == TurnOutcome::NotReady {
                num_idle_turns + 1
            } else {
                0
            };
            if num_idle_turns > state.foreground.len() as u64 + BACKGROUND_TURN_INTERVAL {
                num_idle_turns = 0;
                drop(state);
                #[expect(clippy::disallowed_methods, reason = "this is not a runtime thread")]
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Ends a call of [`JobQueue::serve`] after its current slice. The jobs stay queued.
    pub fn interrupt(&self, is_stopped: &AtomicBool) {
        let mut state = self.state.lock();
        is_stopped.store(true, Ordering::Relaxed);
        state.wake_all();
    }

    fn poll_job(
        &self,
        cx: &Context<'_>,
        is_stopped: &AtomicBool,
    ) -> Poll<Option<(Box<dyn SlicedJob>, JobPriority)>> {
        let mut state = self.state.lock();
        if is_stopped.load(Ordering::Relaxed) {
            return Poll::Ready(None);
        }

        let Some(next) = state.pop() else {
            state.waiters.push(cx.waker().clone());
            return Poll::Pending;
        };
        state.num_running += 1;
        Poll::Ready(Some(next))
    }
}

/// Ends a job's turn on drop, even after a panic.
struct Turn<'a>(&'a JobQueue);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.num_running -= 1;
        state.num_turns += 1;
        // The thread of a restarted actor may be waiting for this job.
        state.wake_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::JobPriority::{Background, Foreground};
    use super::*;
    use crate::device::{Device, HostDevice};

    struct NamedJob {
        name: char,
        num_slices: usize,
        turns: Sender<char>,
    }

    impl SlicedJob for NamedJob {
        fn copy_slice(&mut self, _: &mut Stream) -> TurnOutcome {
            self.turns.send(self.name).unwrap();
            self.num_slices -= 1;
            match (self.num_slices, self.name) {
                (0, _) => TurnOutcome::Ended,
                (_, '?') => TurnOutcome::NotReady,
                _ => TurnOutcome::Copied,
            }
        }
    }

    fn order_of_turns(queue: &JobQueue, jobs: &[(char, usize, JobPriority)]) -> String {
        let (turns, order) = channel();
        for &(name, num_slices, priority) in jobs {
            let turns = turns.clone();
            queue.push(
                Box::new(NamedJob {
                    name,
                    num_slices,
                    turns,
                }),
                priority,
            );
        }
        drop(turns);

        let is_stopped = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                futures::executor::block_on(
                    queue.serve(&mut HostDevice.create_stream().unwrap(), &is_stopped),
                )
            });
            let order = order.iter().collect();
            queue.interrupt(&is_stopped);
            order
        })
    }

    #[test]
    fn short_job_overtakes_a_long_one() {
        let jobs = [('L', 5, Foreground), ('s', 2, Foreground)];
        assert_eq!(order_of_turns(&JobQueue::default(), &jobs), "LsLsLLL");
    }

    #[test]
    fn background_jobs_yield_but_do_not_starve() {
        let jobs = [
            ('a', 3, Background),
            ('b', 1, Background),
            ('F', 9, Foreground),
        ];
        assert_eq!(order_of_turns(&JobQueue::default(), &jobs), "aFFFFFFFaFFab");
    }

    #[test]
    fn job_that_waits_for_the_engine_lets_the_others_run() {
        let jobs = [('?', 14, Foreground), ('F', 2, Foreground)];
        assert_eq!(
            order_of_turns(&JobQueue::default(), &jobs),
            "?F?F????????????"
        );
    }

    #[test]
    fn closed_queue_drops_its_jobs() {
        let queue = JobQueue::default();
        queue.close();
        assert_eq!(order_of_turns(&queue, &[('F', 1, Foreground)]), "");
    }
}
