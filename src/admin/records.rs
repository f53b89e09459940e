//! Queries the gateways' request records and usage, for the CLI and the dashboard.

use std::cmp::Reverse;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_actors::router::shard::ShardQuery;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::NodeId;
use starling_protocol::attempt_log::AttemptPurpose;
use starling_protocol::decision::{AttemptStatus, DecisionRecord};
use starling_protocol::disagg::DirectPath;
use starling_protocol::session::SessionRecord;
use starling_records::actor::RecordsMessage;
use starling_records::usage::{UsageQuery, UsageRow};
use starling_records::{Failure, MAX_FOUND_REQUESTS, RequestFilter, RequestRecord};

use super::queries::{fan_out, fan_out_within, nodes_hosting};
use super::responses::NodeFailure;

/// A search may read the index of a whole day, and a report of usage first asks the other gateways.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the CLI waits for a report of usage, for which two gateways may be asked in turn.
pub(crate) const SLOW_QUERY_TIMEOUT: Duration = Duration::from_secs(12);

/// Proxies and SDKs repeat an ID when they retry.
const MAX_EXPLAINED_REQUESTS: u32 = 20;

/// What is known of the requests that had one ID.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ExplainResponse {
    /// Gateway names and their records, oldest first.
    pub records: Vec<(String, RequestRecord)>,
    /// Router names and the decisions that they still retain, in decision order per router.
    pub decisions: Vec<(String, DecisionRecord)>,
    /// The time from which every gateway that has records still has them all.
    pub kept_since: Option<Timestamp>,
    /// Gateways and routers that failed to respond.
    pub missing: Vec<NodeFailure>,
}

/// The requests that match a filter, across gateways.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RequestsResponse {
    /// Newest first.
    pub requests: Vec<RequestRow>,
    /// Set if a gateway gave up before it had searched the requests up to this time.
    pub unsearched_until: Option<Timestamp>,
    /// Gateways that failed to respond.
    pub missing: Vec<NodeFailure>,
}

/// Summary of a request. [`ExplainResponse`] has the full record.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RequestRow {
    /// Request ID as 32 hex digits.
    pub request: String,
    /// The `x-request-id` that the client or a proxy sent, unless it became `request`.
    pub client_request_id: Option<String>,
    /// When the request arrived.
    pub arrived_at: Timestamp,
    /// The time since then in milliseconds.
    pub ago_ms: f64,
    /// The gateway's node.
    pub gateway: String,
    /// The request's tenant; empty if anonymous.
    pub tenant: String,
    /// The name of the API key; empty if it has none.
    pub key: String,
    /// The served model; empty if the request selected none.
    pub model: String,
    /// What became of the request.
    pub status: AttemptStatus,
    /// `None` until the response's headers are sent.
    pub http_status: Option<u16>,
    /// Set if the request failed or was refused.
    pub error: Option<Failure>,
    /// The number of attempts.
    pub attempts: u32,
    /// The node of the router that selected `worker`, or empty.
    pub router: String,
    /// The last worker as `NODE/INDEX`, or empty if none was selected.
    pub worker: String,
    /// Prompt length in tokens, if known.
    pub prompt_tokens: Option<u64>,
    /// Predicted prefix cache hit on `worker`, in blocks.
    pub hit_blocks: u32,
    /// The sum of all waits, at the gateway, routers and workers, in milliseconds.
    pub waited_ms: f64,
    /// Predicted time to first token on `worker` in milliseconds, if a router selected it.
    pub predicted_ttft_ms: Option<f64>,
    /// `None` while the request is running.
    pub outcome: Option<OutcomeRow>,
    /// The KV transfer that the router planned for the last attempt, if any.
    pub kv_transfer: Option<KvTransferRow>,
    /// The request's session; `None` if the prompt is too short to be tracked.
    pub session: Option<SessionRecord>,
}

/// The measurements of a request that has ended. `None` means unknown.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct OutcomeRow {
    /// Prompt tokens taken from a cache.
    pub cached_tokens: Option<u64>,
    /// Output tokens across all choices.
    pub output_tokens: Option<u64>,
    /// Time from arrival to the first token.
    pub ttft_ms: Option<f64>,
    /// Time from arrival to the end of the response.
    pub total_ms: f64,
    /// Number of failovers.
    pub resumed: u32,
}

/// A planned transfer of a prompt's KV blocks between two workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvTransferRow {
    /// The producer, as `NODE/INDEX`.
    pub from: String,
    /// The worker that decodes, as `NODE/INDEX`.
    pub to: String,
    /// Number of blocks expected from the producer.
    pub blocks: u32,
    /// Whether the producer prefills the prompt, rather than sending a cached prefix.
    pub remote_prefill: bool,
    /// The path from engine to engine. `None` if the blocks are staged in host memory.
    pub path: Option<DirectPath>,
}

/// The usage of the cluster.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct UsageResponse {
    /// Sorted by day, tenant, key and model.
    pub usage: Vec<UsageRow>,
    /// Gateways whose latest usage may be missing.
    pub missing: Vec<NodeFailure>,
}

/// The matches of all gateways.
#[derive(Default)]
struct Matches {
    /// Newest first.
    records: Vec<(NodeId, RequestRecord)>,
    unsearched_until: Option<Timestamp>,
    kept_since: Option<Timestamp>,
    missing: Vec<NodeFailure>,
}

async fn search_gateways(mesh: &Mesh, filter: &RequestFilter) -> Matches {
    let gateways = nodes_hosting(mesh, InstanceKind::Gateway);
    let query = |reply| RecordsMessage::Find(filter.clone(), reply);
    let (replies, missing) = fan_out_within(mesh, gateways, query, QUERY_TIMEOUT).await;

    let mut matches = Matches {
        missing,
        ..Matches::default()
    };
    for (gateway, found) in replies {
        matches.unsearched_until = matches.unsearched_until.max(found.unsearched_until);
        matches.kept_since = matches.kept_since.max(found.kept_since);
        let records = found.records.into_iter();
        (matches.records).extend(records.map(|record| (gateway.clone(), record)));
    }

    let records = &mut matches.records;
    records.sort_by_key(|(_, record)| Reverse(record.arrived_at));
    records.truncate(filter.limit.min(MAX_FOUND_REQUESTS) as usize);
    matches
}

pub(super) async fn list_requests(mesh: &Mesh, filter: &RequestFilter) -> RequestsResponse {
    let matches = search_gateways(mesh, filter).await;
    let now = Timestamp::now();
    let row = |(gateway, record)| request_row(&gateway, record, now);

    RequestsResponse {
        requests: matches.records.into_iter().map(row).collect(),
        unsearched_until: matches.unsearched_until,
        missing: matches.missing,
    }
}

/// Finds the requests that had `id`, and asks the routers for their decisions. `tenant` hides those of
/// other tenants.
pub(super) async fn explain_request(
    mesh: &Mesh,
    id: String,
    tenant: Option<String>,
) -> ExplainResponse {
    let filter = RequestFilter {
        id: Some(id),
        tenant,
        limit: MAX_EXPLAINED_REQUESTS,
        ..RequestFilter::default()
    };
    let matches = search_gateways(mesh, &filter).await;
    let mut missing = matches.missing;

    // A router may still know a request whose gateway is gone.
    let requests = matches.records.iter().map(|(_, record)| record.request);
    let requests = Vec::from_iter(requests.chain(filter.request_id()).unique());
    let explain = |request| {
        let routers = nodes_hosting(mesh, InstanceKind::Router);
        fan_out(mesh, routers, move |reply| {
            ShardQuery::Explain(request, reply)
        })
    };

    let mut decisions = Vec::new();
    for (replies, failures) in futures::future::join_all(requests.into_iter().map(explain)).await {
        missing.extend(failures);
        for (router, records) in replies {
            decisions.extend(records.into_iter().map(|it| (router.to_string(), it)));
        }
    }
    decisions.retain(|(_, decision)| {
        let is_visible = (filter.tenant.as_ref()).is_none_or(|tenant| *tenant == decision.tenant);
        is_visible && !decision.kind.is_rendering
    });

    let records = matches.records.into_iter().rev();
    ExplainResponse {
        records: records.map(|(node, it)| (node.to_string(), it)).collect(),
        decisions,
        kept_since: matches.kept_since,
        missing: missing
            .into_iter()
            .unique_by(|it| it.node.clone())
            .collect(),
    }
}

/// Every gateway has all usage, so one is asked: this node if it is one, and another if that fails.
pub(super) async fn report_usage(
    mesh: &Mesh,
    query: &UsageQuery,
) -> Result<UsageResponse, RpcError> {
    let mut gateways = Vec::from_iter(nodes_hosting(mesh, InstanceKind::Gateway));
    gateways.sort_by_key(|gateway| gateway != mesh.node());

    let mut last_error =
        RpcError::unavailable("no gateway is running, and only gateways keep usage");
    for gateway in gateways.iter().take(2) {
        let message = |reply| RecordsMessage::Usage(query.clone(), reply);
        match mesh.call(gateway, message, QUERY_TIMEOUT).await {
            Ok(report) => {
                let failure = |(node, reason): (NodeId, _)| NodeFailure {
                    node: node.to_string(),
                    reason,
                };
                return Ok(UsageResponse {
                    usage: report.rows,
                    missing: report.missing.into_iter().map(failure).collect(),
                });
            }
            Err(error) if error.kind == RpcErrorKind::Invalid => return Err(error),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

fn request_row(gateway: &NodeId, record: RequestRecord, now: Timestamp) -> RequestRow {
    let last = record.last_sent().cloned().unwrap_or_default();
    let worker = last.worker.map_or_else(String::new, |id| id.to_string());
    let attempts = record.attempts.iter();
    let failovers = attempts.filter(|attempt| attempt.purpose == AttemptPurpose::Failover);

    let outcome = (record.status != AttemptStatus::Running).then(|| OutcomeRow {
        cached_tokens: record.tokens.cached,
        output_tokens: record.tokens.output,
        ttft_ms: record.ttft_ms,
        total_ms: record.duration_ms,
        resumed: failovers.count() as u32,
    });
    let kv_transfer = last.source.map(|source| KvTransferRow {
        from: source.worker.to_string(),
        to: worker.clone(),
        blocks: source.blocks,
        remote_prefill: source.compute,
        path: source.path,
    });

    RequestRow {
        request: record.request.to_string(),
        arrived_at: record.arrived_at,
        ago_ms: now
            .duration_since(record.arrived_at)
            .as_millis_f64()
            .max(0.0),
        gateway: gateway.to_string(),
        attempts: record.attempts.len() as u32 + record.omitted_attempts,
        waited_ms: record.all_waits().fold(0.0, |sum, (_, _, ms)| sum + ms),
        predicted_ttft_ms: last
            .router
            .is_some()
            .then_some(last.route.predicted_ttft_ms),
        router: last
            .router
            .map_or_else(String::new, |node| node.to_string()),
        worker,
        hit_blocks: last.hit_blocks,
        session: last.route.session,
        outcome,
        kv_transfer,
        prompt_tokens: record.tokens.prompt,
        client_request_id: record.client_request_id,
        tenant: record.tenant,
        key: record.key,
        model: record.model.map_or_else(String::new, |id| id.to_string()),
        status: record.status,
        http_status: record.http_status,
        error: record.error,
    }
}
