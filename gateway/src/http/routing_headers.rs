//! Parses the session, adapter, timeout and routing constraint headers.
//!
//! A header that the API key does not permit is rejected, so a constraint is never silently
//! ignored.

use hyper::HeaderMap;
use serde::{Deserialize, Serialize};
use starling_ids::{NodeId, WorkerId};
use starling_protocol::constraints::{LabelSelector, RoutingConstraints};
use starling_protocol::session::{SharedTurnEnding, TurnEnding};

use super::session_headers;
use super::timeout_headers::TimeoutHeaders;
use crate::admit::auth::identity::{Caller, Scope};
use crate::error::{ADAPTER_HEADER, HttpError};

/// Pins the request to the worker `NODE/INDEX`.
pub(crate) const WORKER_HEADER: &str = "x-starling-worker";
/// A worker label selector.
pub(crate) const SELECT_HEADER: &str = "x-starling-select";
/// Comma-separated worker taints that the request tolerates, as in Kubernetes.
pub(crate) const TOLERATE_HEADER: &str = "x-starling-tolerate";
/// Selects workers by their `revision` label.
pub(crate) const REVISION_HEADER: &str = "x-starling-revision";
/// Excludes the workers with older weights.
pub(crate) const MIN_WEIGHTS_HEADER: &str = "x-starling-min-weights-version";
/// The response header that numbers the weights.
pub(crate) const WEIGHTS_VERSION_HEADER: &str = "x-starling-weights-version";
/// Set to `1` to get records of how the router chose a worker. They are returned in a response
/// header or SSE comment of the same name.
pub(crate) const DECISION_RECORD_HEADER: &str = "x-starling-receipt";

/// Maximum length of a revision or adapter name.
const MAX_NAME_BYTES: usize = 128;
const MAX_TOLERATIONS: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RoutingHeaders {
    pub(crate) session: Option<String>,
    is_final_turn: bool,
    pub(crate) constraints: RoutingConstraints,
    pub(crate) adapter: Option<String>,
    #[serde(skip)]
    pub(crate) timeouts: TimeoutHeaders,
    /// The caller's tenant, which decides what adapters a name can select.
    pub(crate) tenant: String,
}

impl RoutingHeaders {
    /// `session_header` must be lowercase.
    pub(crate) fn parse(
        headers: &HeaderMap,
        session_header: &str,
        caller: &Caller,
    ) -> Result<Self, HttpError> {
        let mut constraints = RoutingConstraints::default();
        if let Some(text) = header_str(headers, WORKER_HEADER)? {
            caller.require_scope(Scope::Pin, WORKER_HEADER)?;
            let invalid = || invalid_header(WORKER_HEADER, "must be NODE/INDEX, for example box/0");
            constraints.worker = Some(parse_worker_id(text).ok_or_else(invalid)?);
        }

        if let Some(text) = header_str(headers, SELECT_HEADER)? {
            caller.require_scope(Scope::Select, SELECT_HEADER)?;
            LabelSelector::parse(text)
                .map_err(|error| invalid_header(SELECT_HEADER, error.to_string()))?;
            text.clone_into(&mut constraints.selector);
        }

        if let Some(text) = header_str(headers, TOLERATE_HEADER)? {
            caller.require_scope(Scope::Select, TOLERATE_HEADER)?;
            let taints: Vec<String> = text.split(',').map(|taint| taint.trim().into()).collect();
            if taints.len() > MAX_TOLERATIONS || taints.iter().any(String::is_empty) {
                let rule = format!("must list 1 to {MAX_TOLERATIONS} comma-separated taints");
                return Err(invalid_header(TOLERATE_HEADER, rule));
            }
            constraints.tolerations = taints;
        }

        if let Some(text) = header_str(headers, MIN_WEIGHTS_HEADER)? {
            let invalid = |_| invalid_header(MIN_WEIGHTS_HEADER, "must be a non-negative integer");
            constraints.min_weights_version = text.parse().map_err(invalid)?;
        }

        constraints.revision = parse_name(headers, REVISION_HEADER)?;
        let adapter = parse_name(headers, ADAPTER_HEADER)?;
        constraints.explain = match header_str(headers, DECISION_RECORD_HEADER)? {
            None | Some("0") => false,
            Some("1") => true,
            Some(_) => return Err(invalid_header(DECISION_RECORD_HEADER, "must be 1 or 0")),
        };

        Ok(Self {
            session: session_headers::name_from_headers(headers, session_header),
            is_final_turn: session_headers::is_final_turn(headers),
            constraints,
            adapter,
            timeouts: TimeoutHeaders::parse(headers)?,
            tenant: caller.tenant.clone(),
        })
    }

    /// Returns the turn's ending as far as it is known before any output.
    pub(crate) fn initial_ending(&self) -> SharedTurnEnding {
        let ending = SharedTurnEnding::default();
        if self.is_final_turn {
            ending.record(TurnEnding::SessionEnd);
        }
        ending
    }
}

fn header_str<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, HttpError> {
    let text = headers.get(name).map(|value| value.to_str().map(str::trim));
    text.transpose()
        .map_err(|_| invalid_header(name, "must be ASCII text"))
}

/// Parses a revision or adapter name. Any API key may set these headers.
fn parse_name(headers: &HeaderMap, header: &'static str) -> Result<Option<String>, HttpError> {
    let name = header_str(headers, header)?;
    check_length(header, name.map(str::as_bytes), MAX_NAME_BYTES)?;
    Ok(name.map(str::to_owned))
}

fn check_length(name: &str, value: Option<&[u8]>, max: usize) -> Result<(), HttpError> {
    if value.is_some_and(|value| !(1..=max).contains(&value.len())) {
        return Err(invalid_header(name, format!("must have 1 to {max} bytes")));
    }
    Ok(())
}

fn parse_worker_id(text: &str) -> Option<WorkerId> {
    let (node, index) = text.rsplit_once('/')?;
    Some(WorkerId {
        node: NodeId::new(node).ok()?,
        index: index.parse().ok()?,
    })
}

fn invalid_header(name: &str, rule: impl Into<String>) -> HttpError {
    HttpError::InvalidHeader {
        name: name.to_owned(),
        rule: rule.into(),
    }
}
