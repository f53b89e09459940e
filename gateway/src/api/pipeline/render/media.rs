//! Prepares the media of a chat for the token path, or decides that it must pass through.

use std::sync::Arc;
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_ids::{RequestId, TokenId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::extra_params::LOGPROB_TOKEN_IDS;
use starling_protocol::generate::{BatchPart, GenerateError, GenerateSpec, NO_DEADLINE};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::media::{MEDIA_PARAM, Media, MediaDigest};
use starling_protocol::model::ServedModel;
use starling_protocol::pass_through::{MAX_CONCURRENT_EXPANSIONS, ProcessingMode};
use starling_protocol::routing::ClientTimeouts;

use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through::request::build_tokenize_spec;
use crate::chat::media::cache::FallbackScope;
use crate::chat::media::expansion::{Expansion, ProbePrompt, PromptMedia, probe_messages};
use crate::chat::media::parts::take_media;
use crate::chat::render::{PromptError, WorkBudget};
use crate::chat::request::CommonParams;
use crate::error::RequestError;
use crate::generate::output_stream::RequestMeta;
use crate::state::{AppState, unix_time_secs};

/// Calls the engines of one model version to prepare one request: its media, or its whole prompt.
pub(crate) struct PromptResolver<'a> {
    pub(crate) app: &'a AppState,
    pub(crate) meta: RequestMeta<'a>,
    pub(crate) model: &'a Arc<ServedModel>,
    /// Set once the request is known to have media.
    pub(crate) resolved: Option<(FallbackScope, Vec<MediaDigest>)>,
}

impl PromptResolver<'_> {
    /// Takes the media out of `messages`, and asks the engines about the items that are new.
    pub(crate) async fn resolve(
        &mut self,
        permit: &AdmissionPermit,
        messages: &mut Vec<Value>,
        params: &CommonParams,
    ) -> Result<PromptMedia, RequestError> {
        if self.model.card.processing != ProcessingMode::Auto {
            return Err(PromptError::Media.into());
        }

        let cache_salt = params.cache_salt.clone();
        let mut taken = std::mem::take(messages);
        let job = move || take_media(&mut taken, cache_salt.as_deref()).zip(Some(taken));
        let taking = self.app.pool.run(permit.tenant(), permit.body_bytes(), job);
        let (media, taken) = taking.await?.ok_or(PromptError::Media)?;
        *messages = taken;

        let scope = FallbackScope {
            version: self.model.version,
            tenant: self.meta.identity.tenant.clone(),
            modalities: media.iter().map(|item| item.modality).collect(),
        };
        let falls_back = self.app.media.falls_back(&scope, Instant::now());
        self.resolved = Some((scope, media.iter().map(|item| item.digest).collect()));
        // Engines stream no prompt logprobs for token IDs with media, and vLLM drops the last of
        // the listed tokens.
        if falls_back
            || params.output.engine_prompt_logprobs().is_some()
            || params.extra.contains(LOGPROB_TOKEN_IDS)
        {
            return Err(PromptError::Media.into());
        }

        let this = &*self;
        let mut expansions = stream::iter(media)
            .map(|item| this.expand(permit, item))
            .buffered(MAX_CONCURRENT_EXPANSIONS);
        let context = self.model.card.context_length as usize;
        let mut resolved = PromptMedia::default();
        let mut num_tokens = 0;
        while let Some((item, expansion)) = expansions.try_next().await? {
            num_tokens += expansion.tokens.len();
            if num_tokens > context {
                let param = "messages";
                return Err(PromptError::TooLong { param, context }.into());
            }
            resolved.0.push((item, expansion));
        }
        Ok(resolved)
    }

    async fn expand(
        &self,
        permit: &AdmissionPermit,
        media: Media,
    ) -> Result<(Media, Expansion), RequestError> {
        let app = self.app;
        let card = &self.model.card;
        let version = self.model.version;
        if let Some(expansion) = app.media.get(version, media.digest) {
            return Ok((media, expansion));
        }

        let tokenizer = app.tokenizers.get(&*app.backend, card).await?;
        let modality = media.modality;
        let url = Arc::clone(&media.url);
        let model = Arc::clone(self.model);
        let now = unix_time_secs().cast_signed();
        let job = move |budget: &WorkBudget| {
            let prompt = ProbePrompt::render(&tokenizer, modality, now, budget)?;
            let kind = format!("{modality}_url");
            let messages = probe_messages(vec![json!({"type": kind, &kind: {"url": url}})]);
            Some((prompt, build_tokenize_spec(&messages, &model.card)))
        };
        let rendered = app
            .pool
            .run_for_model(Some(permit), &self.model.card, job)
            .await?;
        let (prompt, spec) =
            rendered.ok_or_else(|| mismatch("the chat template writes no placeholder"))?;

        let engine_ids = parse_tokens(&self.call_engine(permit, spec).await?)?;
        let expansion = prompt
            .find_expansion(&engine_ids)
            .ok_or_else(|| mismatch("the engine renders another prompt than the gateway"))?;
        app.media.insert(version, media.digest, &expansion);
        Ok((media, expansion))
    }

    /// Runs `spec` as a request of its own, outside the client's session, and returns the response.
    pub(crate) async fn call_engine(
        &self,
        permit: &AdmissionPermit,
        spec: GenerateSpec,
    ) -> Result<Vec<u8>, GenerateError> {
        let meta = &self.meta;
        let _wait = meta
            .context
            .record
            .wait_for("an engine to render the prompt");
        let call = GenerateCall {
            request: RequestId(rand::random()),
            spec,
            part: BatchPart::default(),
            time_left: NO_DEADLINE,
            timeouts: ClientTimeouts {
                elapsed: permit.arrived_at().elapsed(),
                ..ClientTimeouts::default()
            },
            trace_parent: meta.context.trace_parent.clone(),
            baggage: meta.context.baggage.clone(),
            tenant: meta.identity.tenant.clone(),
            priority: meta.identity.priority,
            weight: meta.identity.weight,
            tokens_per_minute: meta.identity.tokens_per_minute,
            session: None,
            ending: Default::default(),
            origin: Default::default(),
            constraints: RoutingConstraints {
                conversation: None,
                ..meta.routing.constraints.clone()
            },
            trace: None,
            attempts: Default::default(),
            until_routed: Default::default(),
        };

        let frames = self.app.backend.generate(call).await?;
        let chunks = frames.map_ok(|frame| frame.parsed.unwrap_or_default().document.to_vec());
        chunks.try_concat().await
    }

    /// Records a failure on the token path, and returns whether media may be its cause.
    pub(crate) fn record_failure(&self, error: &RequestError) -> bool {
        let Some((scope, digests)) = &self.resolved else {
            return false;
        };

        match error {
            RequestError::Generate(GenerateError::Invalid { message, param })
                if param.as_deref() == Some(MEDIA_PARAM) =>
            {
                let cache = &self.app.media;
                for digest in digests {
                    cache.remove(scope.version, *digest);
                }
                if cache.start_fallback(scope.clone(), Instant::now()) {
                    tracing::warn!(model = %self.model.card.id, reason = message, "requests with media use pass-through");
                }
            }
            // The engine's chat endpoint decides whether the request is invalid.
            RequestError::Generate(GenerateError::Invalid { .. })
            | RequestError::Prompt(PromptError::Media | PromptError::Rejected(_)) => {}
            _ => return false,
        }
        true
    }
}

fn parse_tokens(document: &[u8]) -> Result<Vec<TokenId>, GenerateError> {
    let body: Value = serde_json::from_slice(document).unwrap_or_default();
    let chat_prompt = &body["choices"][0]["prompt_token_ids"];
    Vec::deserialize(body.get("tokens").unwrap_or(chat_prompt))
        .map_err(|_| mismatch("the engine returns no tokens"))
}

fn mismatch(reason: &str) -> GenerateError {
    GenerateError::Invalid {
        message: reason.to_owned(),
        param: Some(MEDIA_PARAM.to_owned()),
    }
}
