//! Requests and tokens by day, tenant, key and model. Does no I/O.
//!
//! Each run of a gateway is a *source*, which alone adds to its own rows and numbers its changes.
//! Copies therefore merge by keeping the latest version of each row, in any order and any number of
//! times. A restored backup starts a new source, and so cannot take back what was counted since.

use jiff::civil::Date;
use jiff::tz::Offset;
use serde::{Deserialize, Serialize};
use starling_protocol::decision::AttemptStatus;
use strum::VariantArray;

use crate::record::RequestRecord;

/// The most rows in a report.
pub const MAX_USAGE_ROWS: usize = 50_000;

/// What usage is counted by.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
    VariantArray,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Dimension {
    /// The day, in UTC, on which the request arrived.
    Day,
    /// The tenant.
    Tenant,
    /// The name of the API key.
    Key,
    /// The served model.
    Model,
}

/// Selects and groups usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageQuery {
    /// The first day.
    pub since: Date,
    /// The last day.
    pub until: Date,
    /// The dimensions to keep apart. The others are added up.
    pub by: Vec<Dimension>,
    /// Selects one tenant.
    pub tenant: Option<String>,
    /// Selects one name of API keys.
    pub key: Option<String>,
    /// Selects one model.
    pub model: Option<String>,
}

impl UsageQuery {
    /// Selects all usage of a period, by every dimension. By default that is the 30 days up to `now`.
    pub fn between(since: Option<Date>, until: Option<Date>, now: jiff::Timestamp) -> Self {
        let until = until.unwrap_or_else(|| day_of(now));
        Self {
            since: since.unwrap_or_else(|| until.saturating_sub(jiff::Span::new().days(29))),
            until,
            by: Dimension::VARIANTS.to_vec(),
            tenant: None,
            key: None,
            model: None,
        }
    }
}

/// The usage of one group. A dimension is `None` if the query adds it up, and empty for requests that
/// had no tenant, no named key or no served model. Field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRow {
    /// See [`Dimension::Day`].
    pub day: Option<Date>,
    /// The tenant.
    pub tenant: Option<String>,
    /// The name of the API key.
    pub key: Option<String>,
    /// The served model.
    pub model: Option<String>,
    /// All requests, including those that failed.
    pub requests: u64,
    /// The requests that failed or were refused.
    pub failed: u64,
    /// Prompt tokens, including the cached ones.
    pub prompt_tokens: TokenTotal,
    /// The prompt tokens whose prefill a cache saved.
    pub cached_tokens: TokenTotal,
    /// Output tokens.
    pub output_tokens: TokenTotal,
}

/// A sum of tokens to which some requests may have added an unknown number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenTotal {
    /// The sum of the known counts. `None` instead of 0 if some are unknown.
    pub count: Option<u64>,
    /// The requests whose count is unknown.
    pub unknown_requests: u64,
}

impl TokenTotal {
    pub(crate) fn new(sum: u64, unknown_requests: u64) -> Self {
        Self {
            count: (sum > 0 || unknown_requests == 0).then_some(sum),
            unknown_requests,
        }
    }
}

pub(crate) fn day_of(time: jiff::Timestamp) -> Date {
    Offset::UTC.to_datetime(time).date()
}

/// One value of each [`Dimension`].
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct UsageKey {
    pub(crate) day: Date,
    pub(crate) tenant: String,
    pub(crate) key: String,
    pub(crate) model: String,
}

/// The counters of one [`UsageKey`], in the order of [`Self::COLUMNS`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsageCounts(pub(crate) [u64; 8]);

impl UsageCounts {
    pub(crate) const COLUMNS: [&str; 8] = [
        "requests",
        "failed",
        "prompt_tokens",
        "prompt_unknown",
        "cached_tokens",
        "cached_unknown",
        "output_tokens",
        "output_unknown",
    ];

    /// A request that ended without output used no tokens, whatever the length of its prompt.
    pub(crate) fn of(record: &RequestRecord) -> Self {
        let has_output = record.status == AttemptStatus::Completed || record.ttft_ms.is_some();
        let count = |tokens: Option<u64>| match tokens {
            _ if !has_output => (0, 0),
            Some(tokens) => (tokens, 0),
            None => (0, 1),
        };

        let failed = u64::from(record.status == AttemptStatus::Failed);
        let prompt = count(record.tokens.prompt);
        let cached = count(record.tokens.cached);
        let output = count(record.tokens.output);
        Self([
            1, failed, prompt.0, prompt.1, cached.0, cached.1, output.0, output.1,
        ])
    }

    pub(crate) fn add(&mut self, other: Self) {
        for (count, more) in self.0.iter_mut().zip(other.0) {
            *count += more;
        }
    }
}

/// The last change of a source that a copy has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceVersion {
    pub(crate) source: i64,
    pub(crate) version: i64,
}

/// A source's counters for one key, as of one of its changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageChange {
    pub(crate) at: SourceVersion,
    pub(crate) key: UsageKey,
    pub(crate) counts: UsageCounts,
}
