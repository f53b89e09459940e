//! Submits requests through the production client and checks what it returns.
//!
//! Routing, retries, failover and resumption are not modeled: they are [`crate::client`] itself.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use starling_ids::{RequestId, TokenId};
use starling_protocol::generate::GenerateError;
use starling_protocol::routing::ClientTimeouts;

use super::engine::expected_output;
use super::executor::{Process, now, timeout};
use super::history::{Invariant, record, record_violation};
use super::mesh::SimulatedMesh;
use super::scenario::Request;
use crate::client::GenerateCall;
use crate::client::generate::generate;
use crate::client::state::ClientState;

pub(super) type Client = Arc<ClientState<SimulatedMesh>>;

/// Runs a request to its end and returns whether it completed.
pub(super) async fn run_request(client: &Client, process: &Process, request: &Request) -> bool {
    let id = request.id;
    let deadline = now() + request.timeout;
    let choices = request.spec.choices;
    let prompt = request.spec.prompt.len();
    record(
        "request started",
        format_args!("{id}: {prompt} tokens, n={choices}, deadline {deadline:?}"),
    );

    let patience = request.cancel_after.unwrap_or(Duration::MAX);
    let outcome = timeout(patience, read_response(client, request)).await;
    // A frozen process notices the deadline only when it resumes.
    if now() > deadline.max(process.frozen_until.get()) {
        let detail = format!("request {id} ended {:?} late", now() - deadline);
        record_violation(Invariant::RequestsEnd, detail);
    }

    match &outcome {
        None => record("request canceled", id),
        Some(Ok(())) => record("request completed", id),
        Some(Err(error)) => {
            let kind = match error {
                GenerateError::Overloaded { .. } => "request shed",
                GenerateError::Deadline => "request timed out",
                GenerateError::Unavailable(_)
                | GenerateError::WorkerLost { .. }
                | GenerateError::Quarantined(_) => "request failed",
                _ => {
                    let detail = format!("no fault explains the error of request {id}: {error}");
                    record_violation(Invariant::RequestsEnd, detail);
                    return false;
                }
            };
            record(kind, format_args!("{id}: {error}"));
        }
    }

    outcome == Some(Ok(()))
}

async fn read_response(client: &Client, request: &Request) -> Result<(), GenerateError> {
    let id = request.id;
    let call = GenerateCall {
        request: RequestId(id as u128),
        spec: request.spec.clone(),
        part: Default::default(),
        time_left: request.timeout,
        timeouts: ClientTimeouts {
            total: request.cancel_after,
            ..ClientTimeouts::default()
        },
        trace_parent: None,
        baggage: Default::default(),
        tenant: request.tenant.to_owned(),
        priority: request.priority,
        weight: 1,
        tokens_per_minute: None,
        session: None,
        ending: Default::default(),
        origin: Default::default(),
        constraints: Default::default(),
        trace: None,
    };
    let mut stream = generate(client, None, call).await?;

    let expected = expected_output(&request.spec);
    let mut outputs: Vec<Vec<TokenId>> = vec![Vec::new(); request.spec.choices as usize];
    let mut num_finished = 0;
    while let Some(frame) = stream.next().await.transpose()? {
        let output = &mut outputs[frame.choice as usize];
        output.extend(frame.tokens.iter().map(|token| token.id));
        num_finished += usize::from(frame.finish.is_some());
        let is_complete = output.len() == expected.len();
        if !expected.starts_with(output) || frame.finish.is_some() != is_complete {
            let finish = frame.finish;
            let detail = format!("request {id} has {output:?}, {finish:?}; expected {expected:?}");
            record_violation(Invariant::TokensMatch, detail);
        }
    }

    if num_finished != outputs.len() || outputs.iter().any(|output| *output != expected) {
        let detail = format!("request {id} ended with {outputs:?}; expected {expected:?}");
        record_violation(Invariant::TokensMatch, detail);
    }
    Ok(())
}
