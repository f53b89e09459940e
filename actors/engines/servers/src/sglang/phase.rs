//! Infers whether SGLang is paused or asleep, for which it has no endpoint.
//!
//! `/ready` fails in a pause, but also after a failed `/health`. With its memory released, SGLang
//! stays ready and holds requests outside its queues. In both cases a one-token probe request
//! decides: SGLang holds the probe until it resumes.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::shared::api::monitor::MonitorContext;
use crate::shared::api::query::poll_json;
use crate::shared::state::ServerPhase;

/// The body fields that select a data-parallel rank. The second is that of older releases.
pub(super) const RANK_FIELDS: &[&str] = &["routed_dp_rank", "data_parallel_rank"];
/// A shorter pause is not probed.
const PAUSE_BEFORE_PROBE: Duration = Duration::from_secs(10);
/// Time for an idle scheduler to start the probe.
const PROBE_START_TIME: Duration = Duration::from_millis(750);

/// One rank's entry in `/v1/loads`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct SchedulerLoad {
    num_running_reqs: u64,
    num_waiting_reqs: u64,
    num_unreceived_reqs: u64,
    total_received_reqs: u64,
    total_prefill_uncached_tokens: u64,
}

impl SchedulerLoad {
    fn is_idle(&self) -> bool {
        self.num_running_reqs + self.num_waiting_reqs + self.num_unreceived_reqs == 0
    }

    /// Returns whether the scheduler has taken in requests since `earlier`, and has neither queued
    /// nor run any. A scheduler that hangs or computes takes in none.
    fn holds_requests(&self, earlier: &Self) -> bool {
        self.is_idle()
            && self.total_received_reqs > earlier.total_received_reqs
            && self.total_prefill_uncached_tokens == earlier.total_prefill_uncached_tokens
    }
}

#[derive(Debug, PartialEq, Eq)]
enum SleepEvidence {
    None,
    /// The scheduler stays idle while a request is open. It may have taken in that request within
    /// the same poll interval as its last prefill.
    UnansweredRequests,
    HeldRequests,
}

#[derive(Default)]
struct LoadHistory {
    /// The last load that showed no held requests.
    awake: Option<SchedulerLoad>,
    had_requests: bool,
}

impl LoadHistory {
    fn observe(&mut self, load: SchedulerLoad, has_requests: bool) -> SleepEvidence {
        let had_requests = std::mem::replace(&mut self.had_requests, has_requests);
        if self.awake.is_some_and(|awake| load.holds_requests(&awake)) {
            return SleepEvidence::HeldRequests;
        }
        if had_requests && has_requests && load.is_idle() && self.awake == Some(load) {
            return SleepEvidence::UnansweredRequests;
        }

        if load.num_unreceived_reqs == 0 {
            self.awake = Some(load);
        }
        SleepEvidence::None
    }
}

#[derive(Default)]
pub(super) struct SglangPhase {
    unready_since: Option<Instant>,
    loads: LoadHistory,
    /// At most one request, which yields whether it succeeded.
    probe: JoinSet<bool>,
    probe_sent_at: Option<Instant>,
}

impl SglangPhase {
    /// Returns `None` if the server is not ready although it generates.
    pub(super) async fn poll(
        &mut self,
        context: &MonitorContext<'_>,
        can_sleep: bool,
    ) -> Option<ServerPhase> {
        let answer = self.probe.try_join_next();
        if answer.is_some() {
            *self = Self::default();
        }

        if !context.is_ready {
            if self
                .unready_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                > PAUSE_BEFORE_PROBE
            {
                self.ensure_probe(context);
            }
            return (!matches!(answer, Some(Ok(true)))).then_some(ServerPhase::Paused);
        }
        self.unready_since = None;

        Some(if can_sleep && self.is_asleep(context).await {
            ServerPhase::Asleep
        } else {
            ServerPhase::Serving
        })
    }

    async fn is_asleep(&mut self, context: &MonitorContext<'_>) -> bool {
        let rank = context.rank.map_or(0, |rank| usize::from(rank.index));
        let loads = poll_json(context.client, "/v1/loads")
            .await
            .unwrap_or_default();
        let Ok(load) = SchedulerLoad::deserialize(&loads["loads"][rank]) else {
            return false;
        };

        match self.loads.observe(load, context.has_requests) {
            SleepEvidence::None => false,
            SleepEvidence::UnansweredRequests => {
                self.ensure_probe(context);
                false
            }
            SleepEvidence::HeldRequests => self.ensure_probe(context).elapsed() > PROBE_START_TIME,
        }
    }

    /// Sends a probe unless one is pending, and returns when it was sent.
    fn ensure_probe(&mut self, context: &MonitorContext<'_>) -> Instant {
        *self.probe_sent_at.get_or_insert_with(|| {
            let mut body = json!({"input_ids": [0], "sampling_params": {"max_new_tokens": 1}});
            if let Some(rank) = context.rank {
                for field in RANK_FIELDS {
                    body[field] = rank.index.into();
                }
            }

            let client = context.client.clone();
            let limit = context.pause_timeout;
            self.probe.spawn(async move {
                let response = timeout(limit, client.post("/generate", &body)).await;
                matches!(response, Ok(Ok(response)) if response.status() == 200)
            });
            Instant::now()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(num_received: u64, num_prefill_tokens: u64) -> SchedulerLoad {
        SchedulerLoad {
            total_received_reqs: num_received,
            total_prefill_uncached_tokens: num_prefill_tokens,
            ..SchedulerLoad::default()
        }
    }

    #[test]
    fn sleep_within_one_poll_of_the_last_prefill_is_found_by_a_probe() {
        let mut loads = LoadHistory::default();
        loads.observe(idle(0, 0), false);

        assert_eq!(loads.observe(idle(2, 100), true), SleepEvidence::None);
        assert_eq!(
            loads.observe(idle(2, 100), true),
            SleepEvidence::UnansweredRequests
        );
        assert_eq!(
            loads.observe(idle(3, 100), true),
            SleepEvidence::HeldRequests
        );
    }

    #[test]
    fn idle_server_is_not_probed() {
        let mut loads = LoadHistory::default();
        for has_requests in [true, false, false, true] {
            assert_eq!(
                loads.observe(idle(2, 100), has_requests),
                SleepEvidence::None
            );
        }
    }
}
