//! Provides the typed request to each attempt.
//!
//! Rendering consumes the typed request, and most requests are rendered once. No copy is therefore
//! made in advance: the client's bytes are kept until the response starts, and a later attempt
//! parses them again. Only a request that the gateway has changed is kept in its typed form.

use std::sync::Arc;

use super::media_urls;
use crate::admit::admission::AdmissionPermit;
use crate::api::translate::field_paths::FieldPaths;
use crate::chat::request::generation::GenerationRequest;
use crate::chat::request::revision::Revision;
use crate::error::RequestError;
use crate::generate::encoder::ApiAdapter;
use crate::metrics::fallback::MuteGuard;
use crate::state::AppState;

/// A client's request in typed form, with all that is specific to its API.
pub(crate) struct ApiRequest {
    pub(crate) typed: GenerationRequest,
    /// The client's names for the fields of `typed`.
    pub(crate) paths: FieldPaths,
    /// `None` for OpenAI's chat and text completions.
    pub(crate) adapter: Option<Box<dyn ApiAdapter>>,
    /// Memory that `adapter` and its encoder hold until the response ends, excluding the output.
    pub(crate) adapter_bytes: usize,
}

impl ApiRequest {
    /// Wraps a chat or text completion.
    pub(crate) fn new(typed: impl Into<GenerationRequest>) -> Self {
        Self {
            typed: typed.into(),
            paths: FieldPaths::default(),
            adapter: None,
            adapter_bytes: 0,
        }
    }

    /// Wraps a request of another API.
    pub(crate) fn translated(
        typed: impl Into<GenerationRequest>,
        paths: FieldPaths,
        adapter: impl ApiAdapter + 'static,
    ) -> Self {
        Self {
            paths,
            adapter: Some(Box::new(adapter)),
            ..Self::new(typed)
        }
    }
}

/// A client's bytes, with the function that parses them.
pub(crate) struct BodyParser {
    parse: Arc<dyn Fn() -> Result<ApiRequest, RequestError> + Send + Sync>,
    input_bytes: usize,
    /// The cost of `parse` on the tokenizer pool.
    cost: usize,
}

impl BodyParser {
    /// `parse` owns `input_bytes` of JSON, and returns the same request on every call.
    pub(crate) fn new(
        input_bytes: usize,
        parse: impl Fn() -> Result<ApiRequest, RequestError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            parse: Arc::new(parse),
            input_bytes,
            cost: input_bytes,
        }
    }

    /// Sets the cost of a parse that is not linear in its input.
    pub(crate) fn with_cost(self, cost: usize) -> Self {
        Self { cost, ..self }
    }

    pub(super) fn input_bytes(&self) -> usize {
        self.input_bytes
    }

    pub(super) async fn parse(
        &self,
        app: &AppState,
        permit: &AdmissionPermit,
    ) -> Result<ApiRequest, RequestError> {
        let parse = self.parse.clone();
        let job = move || parse();
        app.pool.run(permit.tenant(), self.cost, job).await?
    }

    async fn parse_again(
        &self,
        app: &AppState,
        permit: &mut AdmissionPermit,
    ) -> Result<GenerationRequest, RequestError> {
        let parse = self.parse.clone();
        let job = move || {
            // The first parse has counted the request's fallbacks.
            let _muted = MuteGuard::new();
            parse().map(|request| request.typed)
        };
        let request = Box::pin(app.pool.run(permit.tenant(), self.cost, job)).await??;
        permit.set_memory(request.heap_bytes())?;
        Ok(request)
    }
}

/// Where the next attempt gets its typed request.
pub(super) enum RequestSource {
    /// The request is as the client sent it.
    Original {
        /// `None` once an attempt has consumed it.
        parsed: Option<GenerationRequest>,
        parser: BodyParser,
    },
    /// The request was revised, or its media was fetched. Each attempt gets a copy.
    Changed(Arc<GenerationRequest>),
}

impl RequestSource {
    pub(super) fn new(parsed: GenerationRequest, parser: BodyParser) -> Self {
        let parsed = Some(parsed);
        Self::Original { parsed, parser }
    }

    /// Returns the request without consuming it.
    pub(super) async fn get(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
    ) -> Result<&GenerationRequest, RequestError> {
        match self {
            Self::Original {
                parsed: Some(request),
                ..
            } => Ok(request),
            Self::Original { parsed, parser } => {
                let arrived_at = permit.arrived_at();
                let parsing = parser.parse_again(app, permit);
                Ok(parsed.insert(app.with_timeout(arrived_at, parsing).await?))
            }
            Self::Changed(request) => Ok(request),
        }
    }

    /// Returns a request that the caller may consume, and charges it to `permit`.
    pub(super) async fn take(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
    ) -> Result<GenerationRequest, RequestError> {
        match self {
            Self::Original { parsed, parser } => match parsed.take() {
                Some(request) => Ok(request),
                None => parser.parse_again(app, permit).await,
            },
            Self::Changed(request) => {
                let bytes = request.heap_bytes();
                permit.set_memory(bytes)?;
                let request = request.clone();
                let job = move || GenerationRequest::clone(&request);
                app.pool.run(permit.tenant(), bytes, job).await
            }
        }
    }

    /// Applies `revision`, and returns the revisions that remain possible.
    pub(super) async fn revise(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
        revision: Revision,
    ) -> Result<Vec<Revision>, RequestError> {
        let mut request = self.take(app, permit).await?;
        let job = move || {
            request.revise(revision);
            request
        };
        let request = app.pool.run(permit.tenant(), permit.body_bytes(), job);
        let request = request.await?;

        let remaining = request.revisions();
        // The limit on text needs the size as JSON, which a truncation lowers. Values take more space
        // than their JSON, so their size is an upper bound.
        let json_bytes = permit.body_bytes().min(request.heap_bytes());
        self.keep(permit, request, json_bytes)?;
        Ok(remaining)
    }

    /// Replaces the request's media URLs with their content.
    pub(super) async fn fetch_media(
        &mut self,
        app: &AppState,
        permit: &mut AdmissionPermit,
    ) -> Result<(), RequestError> {
        let mut request = self.take(app, permit).await?;
        let mut json_bytes = permit.body_bytes();
        if let GenerationRequest::Chat(chat) = &mut request {
            let messages = &mut chat.messages;
            json_bytes = media_urls::inline_messages(app, permit, messages, json_bytes).await?;
        }
        self.keep(permit, request, json_bytes)
    }

    /// Keeps and charges `request` in place of the client's bytes.
    fn keep(
        &mut self,
        permit: &mut AdmissionPermit,
        mut request: GenerationRequest,
        json_bytes: usize,
    ) -> Result<(), RequestError> {
        let params_bytes = request.params_mut().generation_bytes(0);
        permit.replace_body(json_bytes, request.heap_bytes() + params_bytes);
        *self = Self::Changed(Arc::new(request));
        Ok(permit.set_memory(0)?)
    }
}
