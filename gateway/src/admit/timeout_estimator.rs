//! Learns how long clients wait from the ages at which they disconnect. I/O-free.
//!
//! A timeout shows as disconnects that cluster at some age, which a good share of the requests that
//! get that old do not survive. Users who cancel now and then form no such cluster.
//!
//! Clients that declare a timeout are tracked apart. They can leave earlier too: an SDK announces
//! its ten minutes even behind a proxy that waits for thirty seconds.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use starling_protocol::routing::TimeoutRange;

/// The number of a group's latest requests that are considered.
const MAX_SAMPLES: usize = 256;
const MIN_DISCONNECTS: usize = 5;
/// One in this many of the requests that reach the age must disconnect.
const MIN_DISCONNECT_ODDS: usize = 4;
/// One in this many disconnects is disregarded at each end of the range.
const TRIMMED_ODDS: usize = 10;
/// A group's samples are discarded when none of its clients has disconnected for this long.
const RETENTION: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct Samples {
    /// The age at which each request ended, and whether its client disconnected.
    samples: VecDeque<(Duration, bool)>,
    last_disconnect: Instant,
    range: Option<TimeoutRange>,
}

/// The clients whose behavior is pooled.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Group {
    tenant: Arc<str>,
    declares_timeout: bool,
}

/// The client of one request.
#[derive(Debug, Clone)]
pub(crate) struct Client {
    pub(crate) tenant: Arc<str>,
    pub(crate) declared_timeout: Option<Duration>,
}

impl Client {
    fn group(&self) -> Group {
        Group {
            tenant: self.tenant.clone(),
            declares_timeout: self.declared_timeout.is_some(),
        }
    }
}

/// Has an entry only for groups with a recent disconnect.
#[derive(Debug, Default)]
pub(crate) struct TimeoutEstimator(HashMap<Group, Samples>);

impl TimeoutEstimator {
    /// Returns the ages at which such clients time out, if they do.
    pub(crate) fn estimate(&self, client: &Client, now: Instant) -> Option<TimeoutRange> {
        let group = self.0.get(&client.group())?;
        group
            .range
            .filter(|_| now < group.last_disconnect + RETENTION)
    }

    pub(crate) fn record_response(&mut self, client: &Client, age: Duration) {
        if let Some(group) = self.0.get_mut(&client.group()) {
            group.push(age, false);
            if group.range.is_some_and(|range| age >= range.min) {
                group.range = group.find_range();
            }
        }
    }

    pub(crate) fn record_disconnect(&mut self, client: &Client, age: Duration, now: Instant) {
        let is_announced = |timeout: Duration| age >= timeout / 2;
        if client.declared_timeout.is_some_and(is_announced) {
            return;
        }

        self.0
            .retain(|_, other| now < other.last_disconnect + RETENTION);
        let group = self.0.entry(client.group()).or_insert(Samples {
            samples: VecDeque::new(),
            last_disconnect: now,
            range: None,
        });

        group.push(age, true);
        group.last_disconnect = now;
        group.range = group.find_range();
    }
}

impl Samples {
    fn push(&mut self, age: Duration, is_disconnect: bool) {
        self.samples.push_front((age, is_disconnect));
        self.samples.truncate(MAX_SAMPLES);
    }

    fn find_range(&self) -> Option<TimeoutRange> {
        let disconnects = self
            .samples
            .iter()
            .filter(|(_, is_disconnect)| *is_disconnect);
        let mut ages: Vec<_> = disconnects.map(|(age, _)| *age).collect();
        if ages.len() < MIN_DISCONNECTS {
            return None;
        }

        ages.sort_unstable();
        let trimmed = ages.len() / TRIMMED_ODDS;
        let range = TimeoutRange {
            min: ages[trimmed],
            max: ages[ages.len() - 1 - trimmed],
        };
        let num_reached = self
            .samples
            .iter()
            .filter(|(age, _)| *age >= range.min)
            .count();
        ((ages.len() - trimmed) * MIN_DISCONNECT_ODDS >= num_reached).then_some(range)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(3);

    fn client(tenant: &str, declared_timeout: Option<Duration>) -> Client {
        Client {
            tenant: tenant.into(),
            declared_timeout,
        }
    }

    /// Ends 200 requests, of which every tenth disconnects and the others take `response_time`.
    fn observe(client: &Client, response_time: Duration, now: Instant) -> TimeoutEstimator {
        let mut estimator = TimeoutEstimator::default();
        for _ in 0..20 {
            (0..9).for_each(|_| estimator.record_response(client, response_time));
            estimator.record_disconnect(client, TIMEOUT, now);
        }
        estimator
    }

    #[test]
    fn age_that_no_request_survives_is_a_timeout_of_such_clients_for_a_while() {
        let now = Instant::now();
        let observed = client("a", None);
        let estimator = observe(&observed, TIMEOUT / 2, now);

        assert_eq!(estimator.estimate(&observed, now).unwrap().min, TIMEOUT);
        assert_eq!(estimator.estimate(&observed, now + RETENTION), None);
        assert_eq!(estimator.estimate(&client("b", None), now), None);
        assert_eq!(estimator.estimate(&client("a", Some(TIMEOUT)), now), None);
    }

    #[test]
    fn declared_timeout_is_corrected_only_if_clients_leave_long_before_it() {
        let now = Instant::now();
        for (declared, is_corrected) in [(TIMEOUT, false), (TIMEOUT * 200, true)] {
            let client = client("a", Some(declared));
            let estimate = observe(&client, TIMEOUT / 2, now).estimate(&client, now);
            assert_eq!(estimate.is_some(), is_corrected);
        }
    }

    #[test]
    fn burst_of_disconnects_is_outweighed_by_later_responses() {
        let now = Instant::now();
        let client = client("a", None);
        let mut estimator = TimeoutEstimator::default();

        (0..5).for_each(|_| estimator.record_disconnect(&client, TIMEOUT, now));
        (0..16).for_each(|_| estimator.record_response(&client, TIMEOUT * 2));

        assert_eq!(estimator.estimate(&client, now), None);
    }

    #[test]
    fn occasional_cancellations_are_no_timeout() {
        let now = Instant::now();
        let client = client("a", None);
        let estimator = observe(&client, TIMEOUT * 2, now);
        assert_eq!(estimator.estimate(&client, now), None);
    }
}
