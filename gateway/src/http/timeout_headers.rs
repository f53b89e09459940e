//! Parses the headers by which a client says how long it will wait.

use std::time::Duration;

use hyper::HeaderMap;
use starling_protocol::routing::ClientTimeouts;

use crate::error::HttpError;

/// A deadline for the whole request, which the gateway enforces.
pub(crate) const TIMEOUT_HEADER: &str = "x-starling-timeout-ms";
/// llm-d's objective for the time to the first token.
const TTFT_HEADER: &str = "x-llm-d-slo-ttft-ms";
/// The OpenAI and Anthropic SDKs send their timeout in seconds. It applies to the wait for the first
/// byte, which is the whole wait unless the response is streamed.
const SDK_HEADERS: [&str; 2] = ["x-stainless-timeout", "x-stainless-read-timeout"];

const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TimeoutHeaders {
    pub(crate) deadline: Option<Duration>,
    first_token: Option<Duration>,
    first_byte: Option<Duration>,
}

impl TimeoutHeaders {
    pub(crate) fn parse(headers: &HeaderMap) -> Result<Self, HttpError> {
        let read = |name: &str, units_per_sec: f64| {
            let number: f64 = headers.get(name)?.to_str().ok()?.trim().parse().ok()?;
            let timeout = Duration::try_from_secs_f64(number / units_per_sec).ok()?;
            (!timeout.is_zero()).then_some(timeout.min(MAX_TIMEOUT))
        };
        let read_ms = |name: &str| match read(name, 1e3) {
            None if headers.contains_key(name) => Err(HttpError::InvalidHeader {
                name: name.to_owned(),
                rule: "must be a positive number of milliseconds".to_owned(),
            }),
            timeout => Ok(timeout),
        };

        Ok(Self {
            deadline: read_ms(TIMEOUT_HEADER)?,
            first_token: read_ms(TTFT_HEADER)?,
            // The SDKs also send values such as `None`, which their users cannot change.
            first_byte: SDK_HEADERS.iter().filter_map(|name| read(name, 1.0)).min(),
        })
    }

    pub(crate) fn to_client_timeouts(self, is_streaming: bool) -> ClientTimeouts {
        let shortest = |a: Option<Duration>, b: Option<Duration>| a.into_iter().chain(b).min();
        ClientTimeouts {
            first_token: shortest(self.first_token, self.first_byte),
            total: shortest(self.deadline, self.first_byte.filter(|_| !is_streaming)),
            ..ClientTimeouts::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &'static str, value: &str) -> Result<TimeoutHeaders, HttpError> {
        let header = (name.parse().unwrap(), value.parse().unwrap());
        TimeoutHeaders::parse(&HeaderMap::from_iter([header]))
    }

    #[test]
    fn sdk_timeout_limits_only_the_first_token_of_a_stream() {
        let headers = parse("x-stainless-read-timeout", "2.5").unwrap();
        let timeout = Some(Duration::from_millis(2_500));

        let streamed = headers.to_client_timeouts(true);
        assert_eq!((streamed.first_token, streamed.total), (timeout, None));
        assert_eq!(headers.to_client_timeouts(false).total, timeout);
        assert_eq!(headers.deadline, None);
    }

    #[test]
    fn invalid_value_is_an_error_unless_an_sdk_sent_it() {
        for value in ["None", "NOT_GIVEN", "-1", "0", "NaN", "inf"] {
            assert_eq!(
                parse("x-stainless-timeout", value),
                Ok(TimeoutHeaders::default())
            );
            assert!(parse(TIMEOUT_HEADER, value).is_err(), "{value}");
        }
    }
}
