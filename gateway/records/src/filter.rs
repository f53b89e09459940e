//! Selects request records. Does no I/O.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_ids::RequestId;
use starling_protocol::decision::AttemptStatus;

use crate::block::{BlockIndex, Term};
use crate::record::RequestRecord;

/// The maximum records in one response.
pub const MAX_FOUND_REQUESTS: u32 = 1_000;

/// The conditions that a record must all meet.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestFilter {
    /// Any ID that the request or its response had, in either case.
    pub id: Option<String>,
    /// The tenant.
    pub tenant: Option<String>,
    /// The name of the API key.
    pub key: Option<String>,
    /// The served model.
    pub model: Option<String>,
    /// Whether to select only the requests that failed or were refused.
    pub is_failed: bool,
    /// The least [`RequestRecord::duration_ms`].
    pub min_duration_ms: f64,
    /// The least [`RequestRecord::silence_ms`].
    pub min_ttft_ms: f64,
    /// The earliest arrival.
    pub since: Option<Timestamp>,
    /// The latest arrival.
    pub until: Option<Timestamp>,
    /// How many of the newest matches to return, up to [`MAX_FOUND_REQUESTS`].
    pub limit: u32,
}

/// One gateway's matches.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct FoundRequests {
    /// Newest first.
    pub records: Vec<RequestRecord>,
    /// Set if the search gave up before it had read the requests that ended at or before this time.
    pub unsearched_until: Option<Timestamp>,
    /// The earliest time from which the gateway has records, if it has any.
    pub kept_since: Option<Timestamp>,
}

impl RequestFilter {
    /// Returns the [`RequestRecord::request`] that `id` contains, if any.
    pub fn request_id(&self) -> Option<RequestId> {
        let is_hex = |text: &&str| text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        self.response_ids().find(is_hex)?.parse().ok()
    }

    /// Returns `id`, and `id` without a prefix such as `chatcmpl-` or `msg_`.
    fn response_ids(&self) -> impl Iterator<Item = &str> {
        let id = self.id.as_deref();
        let unprefixed = id.and_then(|id| id.split_once(['-', '_']));
        id.into_iter().chain(unprefixed.map(|(_, rest)| rest))
    }

    pub(crate) fn matches(&self, record: &RequestRecord) -> bool {
        let is = |wanted: &Option<String>, actual: &str| {
            wanted.as_deref().is_none_or(|wanted| wanted == actual)
        };
        let model = record.model.as_ref().map_or("", |model| model.as_str());
        // Polls of `/v1/models` and of stored responses would crowd out the other requests.
        let is_listed = record.is_inference || self.is_failed || self.id.is_some();

        is_listed
            && self.matches_id(record)
            && is(&self.tenant, &record.tenant)
            && is(&self.key, &record.key)
            && is(&self.model, model)
            && (!self.is_failed || record.status == AttemptStatus::Failed)
            && record.duration_ms >= self.min_duration_ms
            && record.silence_ms() >= self.min_ttft_ms
            && self.since.is_none_or(|since| record.arrived_at >= since)
            && self.until.is_none_or(|until| record.arrived_at <= until)
    }

    fn matches_id(&self, record: &RequestRecord) -> bool {
        let Some(id) = &self.id else {
            return true;
        };
        let is = |actual: &Option<String>, wanted: &str| {
            (actual.as_ref()).is_some_and(|actual| actual.eq_ignore_ascii_case(wanted))
        };

        self.request_id() == Some(record.request)
            || is(&record.client_request_id, id)
            || self.response_ids().any(|id| is(&record.response_id, id))
    }

    /// Returns a test that every block with a match passes.
    pub(crate) fn block_test(&self) -> impl Fn(&BlockIndex<'_>) -> bool {
        let ids = self.response_ids().map(Term::other_id);
        let any_of = Vec::from_iter(ids.chain(self.request_id().map(Term::request)));
        let all_of = [
            self.tenant.as_deref().map(Term::tenant),
            self.key.as_deref().map(Term::key),
            self.model.as_deref().map(Term::model),
            self.is_failed.then_some(Term::FAILED),
        ];

        move |block| {
            block.max_duration_ms >= self.min_duration_ms
                && block.max_ttft_ms >= self.min_ttft_ms
                && self.until.is_none_or(|until| block.first_arrival <= until)
                && self.since.is_none_or(|since| block.last_arrival >= since)
                && all_of.into_iter().flatten().all(|term| block.has(term))
                && (any_of.is_empty() || any_of.iter().any(|term| block.has(*term)))
        }
    }
}

impl FoundRequests {
    /// Adds `matches`, and keeps the newest `limit`. A request that was running when the search began
    /// may be found again as ended, which replaces it.
    pub(crate) fn add(&mut self, matches: impl Iterator<Item = RequestRecord>, limit: usize) {
        let records = &mut self.records;
        records.extend(matches);
        records.sort_by_key(|record| {
            let is_running = record.status == AttemptStatus::Running;
            (
                std::cmp::Reverse(record.arrived_at),
                record.request.0,
                is_running,
            )
        });
        records.dedup_by(|next, kept| {
            next.status == AttemptStatus::Running
                && (next.request, next.arrived_at) == (kept.request, kept.arrived_at)
        });
        records.truncate(limit);
    }
}
