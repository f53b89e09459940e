//! Parses the session, adapter and routing constraint headers.
//!
//! A header that the API key does not permit is rejected, so a constraint is never silently
//! ignored.

use hyper::HeaderMap;
use starling_ids::{NodeId, WorkerId};
use starling_protocol::constraints::{LabelSelector, RoutingConstraints};

use crate::auth::identity::{Caller, Scope};
use crate::error::{ADAPTER_HEADER, HttpError};

/// Pins the request to the worker `NODE/INDEX`.
pub(crate) const WORKER_HEADER: &str = "x-starling-worker";
/// A worker label selector.
pub(crate) const SELECT_HEADER: &str = "x-starling-select";
/// Comma-separated taints to tolerate.
pub(crate) const TOLERATE_HEADER: &str = "x-starling-tolerate";
/// Selects workers by their `revision` label.
pub(crate) const REVISION_HEADER: &str = "x-starling-revision";
/// `1` requests routing decision records, which are returned under the same name.
pub(crate) const DECISION_RECORD_HEADER: &str = "x-starling-receipt";

const MAX_SESSION_BYTES: usize = 256;
/// Maximum length of a revision or adapter name.
const MAX_NAME_BYTES: usize = 128;
const MAX_TOLERATIONS: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RoutingHeaders {
    pub(crate) session: Option<String>,
    pub(crate) constraints: RoutingConstraints,
    pub(crate) adapter: Option<String>,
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
            constraints.worker = Some(parse_worker_id(text)?);
        }
        if let Some(text) = header_str(headers, SELECT_HEADER)? {
            caller.require_scope(Scope::Select, SELECT_HEADER)?;
            LabelSelector::parse(text).map_err(|reason| invalid_header(SELECT_HEADER, reason))?;
            text.clone_into(&mut constraints.selector);
        }
        if let Some(text) = header_str(headers, TOLERATE_HEADER)? {
            caller.require_scope(Scope::Select, TOLERATE_HEADER)?;
            constraints.tolerations = text
                .split(',')
                .map(|taint| taint.trim().to_owned())
                .collect();
            if constraints.tolerations.len() > MAX_TOLERATIONS
                || constraints.tolerations.iter().any(String::is_empty)
            {
                return Err(invalid_header(
                    TOLERATE_HEADER,
                    format!("must list 1 to {MAX_TOLERATIONS} comma-separated taints"),
                ));
            }
        }
        constraints.revision = parse_name(headers, REVISION_HEADER)?;
        let adapter = parse_name(headers, ADAPTER_HEADER)?;
        constraints.explain = match header_str(headers, DECISION_RECORD_HEADER)? {
            None | Some("0") => false,
            Some("1") => true,
            Some(_) => {
                return Err(invalid_header(
                    DECISION_RECORD_HEADER,
                    "must be 1 or 0".to_owned(),
                ));
            }
        };
        let session = headers.get(session_header).map(|value| {
            let bytes = value.as_bytes();
            // Session IDs are opaque and only compared, so any bytes are allowed.
            let is_valid = (1..=MAX_SESSION_BYTES).contains(&bytes.len());
            is_valid
                .then(|| String::from_utf8_lossy(bytes).into_owned())
                .ok_or_else(|| HttpError::InvalidHeader {
                    name: session_header.to_owned(),
                    rule: format!("must have 1 to {MAX_SESSION_BYTES} bytes"),
                })
        });
        Ok(Self {
            session: session.transpose()?,
            constraints,
            adapter,
        })
    }
}

fn header_str<'a>(
    headers: &'a HeaderMap,
    name: &'static str,
) -> Result<Option<&'a str>, HttpError> {
    let Some(value) = headers.get(name) else {
        return Ok(None);
    };
    value
        .to_str()
        .map(|text| Some(text.trim()))
        .map_err(|_| invalid_header(name, "must be ASCII text".to_owned()))
}

/// Parses a revision or adapter name. Requires no scope.
fn parse_name(headers: &HeaderMap, header: &'static str) -> Result<Option<String>, HttpError> {
    let Some(name) = header_str(headers, header)? else {
        return Ok(None);
    };
    let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len());
    is_valid
        .then(|| Some(name.to_owned()))
        .ok_or_else(|| invalid_header(header, format!("must have 1 to {MAX_NAME_BYTES} bytes")))
}

fn parse_worker_id(text: &str) -> Result<WorkerId, HttpError> {
    let parse = || {
        let (node, index) = text.rsplit_once('/')?;
        Some(WorkerId {
            node: NodeId::new(node).ok()?,
            index: index.parse().ok()?,
        })
    };
    parse().ok_or_else(|| {
        invalid_header(
            WORKER_HEADER,
            "must be NODE/INDEX, for example box/0".to_owned(),
        )
    })
}

fn invalid_header(name: &'static str, rule: String) -> HttpError {
    HttpError::InvalidHeader {
        name: name.to_owned(),
        rule,
    }
}
