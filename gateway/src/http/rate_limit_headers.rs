//! OpenAI-compatible `x-ratelimit-*` headers, sent to rate-limited tenants on success and on
//! rejection.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::HeaderValue;
use starling_protocol::rate_limit::RateLimitStatus;

/// The tenant's limit in tokens per minute.
const LIMIT: &str = "x-ratelimit-limit-tokens";
/// Tokens available now, at most the burst size.
const REMAINING: &str = "x-ratelimit-remaining-tokens";
/// Time until the token bucket is full.
const RESET: &str = "x-ratelimit-reset-tokens";

pub(crate) fn insert(headers: &mut HeaderMap, status: RateLimitStatus) {
    headers.insert(LIMIT, status.limit.into());
    headers.insert(REMAINING, status.remaining.into());
    // Cannot fail for visible ASCII.
    if let Ok(reset) = HeaderValue::try_from(format_duration(status.reset)) {
        headers.insert(RESET, reset);
    }
}

/// Formats a duration as OpenAI does: `120ms`, `1.5s`, `6m0s`.
fn format_duration(time: Duration) -> String {
    let ms = time.as_millis();
    match ms {
        0 => "0s".to_owned(),
        1..1_000 => format!("{ms}ms"),
        1_000..60_000 => format!("{}s", (ms.div_ceil(10) as f64) / 100.0),
        _ => {
            let seconds = ms.div_ceil(1_000);
            let hours = seconds / 3_600;
            let minutes = seconds / 60 % 60;
            let seconds = seconds % 60;
            match hours {
                0 => format!("{minutes}m{seconds}s"),
                _ => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_use_the_openai_format() {
        let formatted = |ms| format_duration(Duration::from_millis(ms));
        assert_eq!(
            [0, 7, 999, 1_000, 1_500, 59_990].map(formatted),
            ["0s", "7ms", "999ms", "1s", "1.5s", "59.99s"]
        );
        assert_eq!(
            [60_000, 360_001, 3_600_000].map(formatted),
            ["1m0s", "6m1s", "1h0m0s"]
        );
    }

    #[test]
    fn headers_use_the_openai_names() {
        let mut headers = HeaderMap::new();
        insert(
            &mut headers,
            RateLimitStatus {
                limit: 600,
                remaining: 42,
                reset: Duration::from_millis(10_800),
            },
        );
        assert_eq!(headers["x-ratelimit-limit-tokens"], "600");
        assert_eq!(headers["x-ratelimit-remaining-tokens"], "42");
        assert_eq!(headers["x-ratelimit-reset-tokens"], "10.8s");
    }
}
