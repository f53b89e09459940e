//! The responses of a node that is still starting.

use std::sync::Arc;

use axum::response::Response;
use futures::future::BoxFuture;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::tokenizer::TokenizerBundle;

use crate::error::RequestError;
use crate::{Backend, GenerationStream, Readiness};

const REASON: &str = "the node is starting";

/// A backend that has no models and is never ready.
pub(crate) struct StartingBackend<F> {
    /// Says what the node is waiting for, if that is known.
    pub(crate) reason: F,
}

impl<F: Fn() -> Option<String> + Send + Sync + 'static> Backend for StartingBackend<F> {
    fn models(&self) -> Vec<ServedModel> {
        Vec::new()
    }

    fn bundle(
        &self,
        _card: &ModelCard,
    ) -> BoxFuture<'static, Result<Arc<TokenizerBundle>, GenerateError>> {
        Box::pin(std::future::ready(Err(unavailable())))
    }

    fn generate(
        &self,
        _call: GenerateCall,
    ) -> BoxFuture<'static, Result<GenerationStream, GenerateError>> {
        Box::pin(std::future::ready(Err(unavailable())))
    }

    fn readiness(&self) -> Readiness {
        Readiness::NotReady((self.reason)().unwrap_or_else(|| REASON.to_owned()))
    }
}

/// Returns 503, which clients retry.
pub(crate) async fn reject() -> Response {
    RequestError::from(unavailable())
        .to_api_error()
        .to_response()
}

fn unavailable() -> GenerateError {
    GenerateError::Unavailable(REASON.to_owned())
}
