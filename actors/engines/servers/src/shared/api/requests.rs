//! Checks and builds the completion request for a sequence.
//!
//! A resumed request is sent with its earlier output appended to the prompt and its token limits
//! reduced. [`crate::shared::api::resume`] handles the requests for which that is not enough.

use serde_json::json;
use starling_engine::{CacheIsolation, SequenceError, SequenceRequest};
use starling_kv::hash::HashSeed;
use starling_protocol::media::{MEDIA_PARAM, MediaItem};
use starling_protocol::sampling::SamplingDefaults;
use strum::VariantArray;

use super::ServerKind;
use super::capabilities::Param;
use super::constraint::Field;
use crate::shared::protocol::json_fields::field_mut;
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::types::{HttpRequest, RequestContext, RequestError};

/// Clears sampling parameters that the server does not take if they equal the model's defaults,
/// so that the request is not rejected. The server applies the same defaults from its own
/// `generation_config.json`.
pub(crate) fn strip_model_defaults(
    kind: ServerKind,
    request: &mut SequenceRequest,
    defaults: SamplingDefaults,
) {
    let lacks = |param| !kind.capabilities.params.contains(&param);
    let sampling = &mut request.sampling;

    if lacks(Param::TopK) && defaults.top_k == Some(sampling.top_k) {
        sampling.top_k = 0;
    }
    if lacks(Param::MinP) && defaults.min_p == Some(sampling.min_p) {
        sampling.min_p = 0.0;
    }
    if lacks(Param::RepetitionPenalty)
        && defaults.repetition_penalty == Some(sampling.repetition_penalty)
    {
        sampling.repetition_penalty = 1.0;
    }
}

/// Returns the name of the first request parameter that the server does not take. `seed` is the
/// hash seed of requests without a cache salt.
pub(crate) fn unsupported_param(
    kind: ServerKind,
    request: &SequenceRequest,
    seed: HashSeed,
) -> Option<&'static str> {
    let capabilities = kind.capabilities;

    let media = capabilities.media.as_ref();
    let is_taken = |item: &MediaItem| {
        media.is_some_and(|media| media.modalities.contains(&item.media.modality))
    };
    if !request.media.iter().all(is_taken) {
        return Some(MEDIA_PARAM);
    }
    if request.hash_seed != seed && capabilities.cache_isolation == CacheIsolation::Unsupported {
        return Some("cache_salt");
    }

    let is_lacking =
        |param: &&Param| is_set(**param, request) && !capabilities.params.contains(param);
    match Param::VARIANTS.iter().find(is_lacking) {
        Some(param) => Some(param.into()),
        None => request
            .sampling
            .extra
            .find_unsupported(capabilities.extra_params),
    }
}

fn is_set(param: Param, request: &SequenceRequest) -> bool {
    let SequenceRequest { sampling, stop, .. } = request;
    match param {
        Param::PromptLogprobs => sampling.prompt_logprobs.is_some(),
        Param::MinTokens => stop.min_tokens > 0,
        Param::IgnoreEos => stop.ignore_eos,
        Param::StopTokenIds => !stop.token_ids.is_empty(),
        Param::LogitBias => !sampling.logit_bias.is_empty(),
        Param::TopK => sampling.top_k > 0,
        Param::MinP => sampling.min_p > 0.0,
        Param::RepetitionPenalty => sampling.repetition_penalty != 1.0,
        Param::Logprobs => request.logprobs.is_some(),
        Param::ReturnRoutedExperts => sampling.requires_routed_experts(),
    }
}

/// Builds the completion request for a sequence, without its media. `constraint` is the server's form
/// of the sequence's structured output.
pub(crate) fn build_request(
    kind: ServerKind,
    request: &SequenceRequest,
    constraint: Option<Field>,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    let mut http_request = (kind.capabilities.build_request)(request, context)?;
    if let Some((path, value)) = constraint {
        *field_mut(&mut http_request.body, path) = value;
    }
    for (name, value) in request
        .sampling
        .extra
        .values(kind.capabilities.extra_params)
    {
        http_request.body[name] = value;
    }
    Ok(http_request)
}

/// Converts a completion request whose prompt is marked with `items`. Returns `None` without items.
pub(crate) fn convert_media(
    kind: ServerKind,
    request: &HttpRequest,
    items: &[MediaItem],
) -> Result<Option<(HttpRequest, ExpectedPrompt)>, SequenceError> {
    let media = kind.capabilities.media.as_ref();
    let media = media.filter(|_| !items.is_empty());
    media
        .map(|media| (media.convert)(request, items))
        .transpose()
}

/// Selects a data-parallel rank in the request body, if the server reads it there.
pub(crate) fn pin_rank(kind: ServerKind, request: &mut HttpRequest, rank: u16) {
    let support = kind.capabilities.data_parallel.iter();
    for field in support.flat_map(|support| support.rank_fields) {
        request.body[field] = json!(rank);
    }
}
