//! The message that a gateway receives from a model client.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::EndpointName;

/// The HTTP route that a request stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ModelApi {
    /// `/v1/chat/completions`.
    Chat,
    /// `/v1/completions`.
    Completions,
}

/// A request to a gateway, which responds with one message per JSON document or event.
#[derive(derive_more::Debug, Clone, Serialize, Deserialize)]
pub struct ModelCall {
    /// The route.
    pub api: ModelApi,
    /// The caller's name for the conversation.
    pub session: Option<String>,
    /// The request body, as MessagePack.
    #[debug(skip)]
    pub body: Bytes,
}

impl ModelCall {
    /// Returns the endpoint under which gateways are listed and take these calls.
    pub fn endpoint() -> EndpointName {
        EndpointName::new("starling/gateway/http").expect("the name is valid")
    }
}
