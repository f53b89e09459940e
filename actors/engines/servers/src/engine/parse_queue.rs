//! Limits the share of a server's time that goes to parsing resumed streams in rounds.

use std::time::{Duration, Instant};

use tokio::sync::Mutex;

/// Rounds get one part in this many of the server's time.
const TIME_SHARE: u32 = 3;

/// Runs one call at a time, because vLLM parses on the thread that also renders new chats. Holds at
/// most one call per running request, and each call has a timeout.
#[derive(Debug, Default)]
pub(crate) struct ParseQueue {
    /// The end of the time that the calls so far have used up.
    reserved_until: Mutex<Option<Instant>>,
}

impl ParseQueue {
    /// Returns the result of `call`, and the time before which its stream must not begin another
    /// round. Streams thus take turns, however many there are.
    pub(crate) async fn run<T>(&self, call: impl Future<Output = T>) -> (T, Instant) {
        let mut reserved_until = self.reserved_until.lock().await;
        let started_at = Instant::now();
        let result = call.await;
        let end = reserve(&mut reserved_until, started_at, started_at.elapsed());
        (result, end)
    }
}

fn reserve(
    reserved_until: &mut Option<Instant>,
    started_at: Instant,
    duration: Duration,
) -> Instant {
    let start = reserved_until.map_or(started_at, |until| until.max(started_at));
    *reserved_until.insert(start + duration * TIME_SHARE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_take_turns_and_together_get_a_third_of_the_time() {
        let (origin, second) = (Instant::now(), Duration::from_secs(1));
        let mut reserved_until = None;

        let ends = [0, 1, 2, 60].map(|start| {
            let end = reserve(&mut reserved_until, origin + second * start, second);
            (end - origin).as_secs()
        });

        assert_eq!(ends, [3, 6, 9, 63]);
    }
}
