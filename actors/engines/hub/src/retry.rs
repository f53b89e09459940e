//! Decides whether a failed request is repeated, and after how long.
//!
//! The limits are those of `huggingface_hub`: five retries with exponential backoff, or after the
//! time that the Hub asks for. The more the cache offers, the less is worth waiting for.

use std::time::Duration;

use reqwest::StatusCode;
use reqwest::header::{HeaderMap, RETRY_AFTER};

use super::{NetworkError, SnapshotStatus};

const MAX_RETRIES: u32 = 5;
const MAX_DOUBLINGS: u32 = 3;
/// Twice the window of the Hub's rate limits.
const MAX_WAIT: Duration = Duration::from_secs(600);
/// The limits of a request that only checks whether a cached revision is current.
const MAX_CHECK_RETRIES: u32 = 2;
const MAX_CHECK_WAIT: Duration = Duration::from_secs(5);

pub(super) fn is_transient(status: StatusCode) -> bool {
    status.is_server_error()
        || status == StatusCode::TOO_MANY_REQUESTS
        || status == StatusCode::REQUEST_TIMEOUT
}

/// Returns the time until an exhausted rate limit resets, or else that of `Retry-After`.
pub(super) fn requested_wait(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    let header = |name: &str| headers.get(name)?.to_str().ok();
    // For example `"resolvers";r=0;t=55`: no request remains for 55 s.
    let parameter = |name: &str| {
        let mut parameters = header("ratelimit")?.split([';', ',']);
        parameters.find_map(|parameter| {
            let (key, value) = parameter.split_once('=')?;
            (key.trim() == name).then(|| value.trim().parse::<u64>().ok())?
        })
    };

    let is_exhausted = status == StatusCode::TOO_MANY_REQUESTS && parameter("r") == Some(0);
    let reset = parameter("t").filter(|_| is_exhausted);
    let secs = reset.or_else(|| header(RETRY_AFTER.as_str())?.trim().parse().ok());
    secs.map(Duration::from_secs)
}

/// Returns the delay after `failures` consecutive failures, or `None` to give up.
pub(super) fn next_delay(
    reason: &NetworkError,
    failures: u32,
    cached: SnapshotStatus,
    initial_backoff: Duration,
) -> Option<Duration> {
    let requested = match reason {
        NetworkError::Offline | NetworkError::Url(_) => return None,
        NetworkError::Status(_, requested) => *requested,
        // A machine without a route to the Hub starts from its cache at once.
        _ if cached != SnapshotStatus::Incomplete => return None,
        _ => None,
    };
    let (max_retries, max_wait) = match cached {
        SnapshotStatus::Complete => (MAX_CHECK_RETRIES, MAX_CHECK_WAIT),
        SnapshotStatus::Usable | SnapshotStatus::Incomplete => (MAX_RETRIES, MAX_WAIT),
    };

    let delay = match requested {
        // The Hub rounds its time to seconds.
        Some(wait) => wait.saturating_add(initial_backoff),
        None => initial_backoff * (1 << (failures - 1).min(MAX_DOUBLINGS)),
    };
    (failures <= max_retries && delay <= max_wait).then_some(delay)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn delays(reason: &NetworkError, cached: SnapshotStatus) -> Vec<u64> {
        let delays = (1..).map_while(|failures| next_delay(reason, failures, cached, SECOND));
        delays.map(|delay| delay.as_secs()).collect()
    }

    #[test]
    fn wait_comes_from_an_exhausted_rate_limit_or_from_retry_after() {
        for (status, rate_limit, expected) in [
            (429, r#""resolvers";r=0;t=287"#, 287),
            (429, r#""api" ; r = 0 ; t = 55"#, 55),
            (429, r#""resolvers";r=12;t=287"#, 3),
            (503, r#""resolvers";r=0;t=287"#, 3),
            (429, "unreadable", 3),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("ratelimit", rate_limit.parse().unwrap());
            headers.insert(RETRY_AFTER, 3.into());

            let wait = requested_wait(StatusCode::from_u16(status).unwrap(), &headers);
            assert_eq!(wait, Some(SECOND * expected), "{status} {rate_limit}");
        }
    }

    #[test]
    fn whole_rate_limit_window_is_waited_out_unless_the_cache_is_complete() {
        let limited = NetworkError::Status(StatusCode::TOO_MANY_REQUESTS, Some(SECOND * 300));
        assert_eq!(delays(&limited, SnapshotStatus::Incomplete), [301; 5]);
        assert_eq!(delays(&limited, SnapshotStatus::Usable), [301; 5]);
        assert!(delays(&limited, SnapshotStatus::Complete).is_empty());
    }

    #[test]
    fn timeout_is_retried_only_without_a_cached_model() {
        let timeout = NetworkError::NoResponse(SECOND);
        assert_eq!(
            delays(&timeout, SnapshotStatus::Incomplete),
            [1, 2, 4, 8, 8]
        );
        assert!(delays(&timeout, SnapshotStatus::Usable).is_empty());
    }
}
