//! Decides how a server continues the output of another worker.
//!
//! A resumed request has its earlier output at the end of its prompt. A server that took it for
//! prompt would restart the grammar and the penalties in the middle of the answer.

use serde_json::{Value, json};
use starling_engine::SequenceRequest;

use crate::shared::api::ServerKind;
use crate::shared::protocol::json_fields::field_mut;

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum ResumeMethod {
    /// The server takes the earlier output, if any, for prompt, which makes no difference.
    Prompt,
    /// The KV connector restores the earlier output from the prompt; see `resume.py`.
    Connector,
    /// The server runs the original request, and must generate the earlier output again.
    Regenerate,
}

impl ResumeMethod {
    pub(crate) fn select(kind: ServerKind, request: &SequenceRequest, has_connector: bool) -> Self {
        let connector = kind
            .capabilities
            .connector
            .as_ref()
            .filter(|_| has_connector);
        if request.resumed_tokens == 0 || !depends_on_output(kind, request) {
            Self::Prompt
        } else if connector.is_some_and(|connector| connector.restores_output) {
            Self::Connector
        } else {
            Self::Regenerate
        }
    }
}

/// Returns whether the server's next token depends on where the prompt ends and the output begins.
pub(crate) fn depends_on_output(kind: ServerKind, request: &SequenceRequest) -> bool {
    let is_sampler_affected = if kind.capabilities.penalizes_prompt {
        !request.sampling.extra.is_empty()
    } else {
        request.sampling.depends_on_output()
    };
    let has_grammar = request.structured_output.is_some() || request.codec.grammar_hash().is_some();
    !request.codec.is_pass_through() && (is_sampler_affected || has_grammar)
}

/// Returns the request as it was before it had output.
pub(crate) fn original_request(request: &SequenceRequest) -> SequenceRequest {
    let mut original = request.clone();
    original.prompt = request.split_resumed().0.into();
    original.resumed_tokens = 0;
    original.stop.max_tokens = request
        .stop
        .max_tokens
        .saturating_add(request.resumed_tokens);
    original
}

/// Tells the KV connector how many tokens at the end of the prompt in `body` are output.
pub(crate) fn mark_output(kind: ServerKind, body: &mut Value, request: &SequenceRequest) {
    if let Some(connector) = &kind.capabilities.connector {
        let params = field_mut(body, connector.params_field);
        params["starling_resume"] = json!({"num_tokens": request.resumed_tokens});
    }
}
