//! Converts a validated request into one [`GenerateSpec`] per prompt.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_protocol::codec::{Codec, CodecReport};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::health::RequestShape;
use starling_protocol::model::{ModelCard, ModelVersion};
use starling_protocol::pass_through::{EXPAND_MEDIA, EngineApi, PassThroughRequest};
use starling_protocol::sampling::{SamplingParams, StopParams};
use twox_hash::XxHash3_64;

use super::fields::{ForwardedFields, ForwardedRequest, MESSAGE_FIELDS};
use super::pooling_input::PoolingInput;
use super::routing_key::RoutingKey;
use super::{cohere_embed, label_scoring};
use crate::chat::render::ModelTokenizer;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::request::extensions::parse_nvext;
use crate::chat::request::tokenize::TokenizerRequest;
use crate::chat::request::{ChatRequest, CommonParams, PromptInput, parse_model};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::{ValueBudget, heap_bytes};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::limits::{MAX_PRIORITY, MIN_PRIORITY};
use crate::metrics::fallback::Fallback;
use crate::{Limits, RequestLimits};

/// The optional features that make up a request's shape, as on the token path.
const FEATURE_FIELDS: [&str; 7] = [
    "n",
    "logprobs",
    "prompt_logprobs",
    "min_tokens",
    "logit_bias",
    "presence_penalty",
    "frequency_penalty",
];
/// The fields from which an engine may build a grammar.
const CONSTRAINT_FIELDS: [&str; 3] = ["response_format", "structured_outputs", "tools"];
/// The fields of which each element is a prompt of its own.
const BATCH_FIELDS: [&str; 6] = [
    "documents",
    "text_2",
    "texts",
    "inputs",
    "items",
    "questions",
];

/// Builds the specs of a chat or text completion. `seed` is used if the client sent none.
pub(super) fn build_generation_specs(
    request: &mut ForwardedRequest,
    card: &ModelCard,
    limits: &Limits,
    seed: u64,
) -> Result<Vec<GenerateSpec>, ValidationError> {
    let ForwardedRequest {
        fields,
        prompts,
        params,
    } = request;

    let context = card.context_length;
    // Without a limit, the engine stops at the end of the context instead of rejecting.
    let limit = params.max_tokens.unwrap_or(params.default_max_tokens);
    let max_tokens = Some(limit).filter(|tokens| *tokens < context);
    if params.max_tokens.is_some() && max_tokens.is_none() {
        Fallback::MaxTokensLowered.record();
    }
    fields.insert("max_tokens", max_tokens);

    let mut specs = if prompts.is_empty() {
        let key = build_key(fields, card);
        vec![build_spec(
            EngineApi::Chat,
            fields,
            serialize(fields),
            key,
            card,
        )]
    } else {
        split_by_prompt(fields, prompts, card, limits.max_body_size)?
    };

    for (index, spec) in (0..).zip(&mut specs) {
        spec.choices = params.choices;
        spec.cache_salt.clone_from(&params.cache_salt);
        spec.stop.max_tokens = max_tokens.unwrap_or(context).min(context).max(1);
        // Choice `i` samples with `seed + i`.
        let distinct_seed = seed.wrapping_add(index * u64::from(params.choices));
        spec.sampling.seed = params.seed.unwrap_or(distinct_seed);
        spec.sampling.is_seed_generated = params.seed.is_none();
    }

    Ok(specs)
}

fn split_by_prompt(
    fields: &ForwardedFields,
    prompts: &[PromptInput],
    card: &ModelCard,
    max_bytes: usize,
) -> Result<Vec<GenerateSpec>, ValidationError> {
    let shared = serialize(fields);
    if shared.len() * prompts.len() > max_bytes {
        let rule = format!(
            "needs a copy of the other fields for each prompt, which exceeds {max_bytes} bytes (--max-body-size); send fewer prompts"
        );
        return Err(invalid_value("prompt", rule));
    }

    let build = |prompt: &PromptInput| {
        let mut key = build_key(fields, card);
        key.push_prompt(prompt);
        // Token IDs are spliced in as text, because a JSON value for each is 18 times their size.
        let json = serde_json::to_vec(prompt).expect("a prompt serializes");
        let body = [b"{\"prompt\":", json.as_slice(), b",", &shared[1..]].concat();
        build_spec(EngineApi::Completions, fields, body, key, card)
    };

    Ok(prompts.iter().map(build).collect())
}

/// A request whose response is one JSON document: pooling, label scoring or tokenization.
#[derive(Debug)]
pub(crate) struct UnaryRequest {
    pub(crate) api: EngineApi,
    pub(crate) model: String,
    pub(crate) priority: Option<i32>,
    pub(crate) cache_salt: Option<String>,
    fields: ForwardedFields,
}

impl UnaryRequest {
    /// Converts a request that was parsed from `body_bytes` of JSON.
    pub(crate) fn from_tokenizer_request(
        api: EngineApi,
        mut request: TokenizerRequest,
        body_bytes: usize,
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let request = Self {
            api,
            model: request.model.take().unwrap_or_default(),
            priority: None,
            cache_salt: None,
            fields: ForwardedFields::from_tokenizer_request(request, limits)?,
        };
        request.check_text_size(body_bytes)
    }

    fn check_text_size(self, body_bytes: usize) -> Result<Self, ValidationError> {
        let fields = &self.fields;
        let prompts = fields.input.as_ref().map(PoolingInput::prompts);
        fields.check_text_size(fields.size_as_text(prompts.unwrap_or_default(), body_bytes))?;
        Ok(self)
    }

    /// Parses and validates the body of a request for embeddings or scores.
    pub(crate) fn parse_pooling(
        api: EngineApi,
        body: &[u8],
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let mut budget = ValueBudget::new(limits.max_json_values);
        if !api.scores_labels() {
            budget = budget.with_prompt_field("input");
        }
        let mut reader = FieldReader::parse(body, &budget)?;
        parse_nvext(&mut reader)?;
        let priority = reader.integer("priority", MIN_PRIORITY.into(), MAX_PRIORITY.into())?;
        let request = Self {
            api,
            model: parse_model(&mut reader)?,
            priority: priority.map(|priority| priority as i32),
            cache_salt: reader.bounded_string("cache_salt")?,
            fields: match api {
                EngineApi::EmbedV2 => cohere_embed::parse(&mut reader)?,
                EngineApi::GenerativeScoring => label_scoring::parse_scoring(&mut reader)?,
                EngineApi::Decisions => label_scoring::parse_decisions(&mut reader)?,
                EngineApi::StructuredDecisions => {
                    label_scoring::parse_structured_decisions(&mut reader)?
                }
                _ => ForwardedFields::parse_pooling(api, &mut reader, limits, &budget)?,
            },
        };
        reader.finish_request()?;
        request.check_text_size(body.len())
    }

    pub(crate) fn messages_mut(&mut self) -> Option<&mut Vec<Value>> {
        let mut members = self.fields.members.iter_mut();
        let (_, messages) = members.find(|(name, _)| MESSAGE_FIELDS.contains(&name.as_str()))?;
        messages.as_array_mut()
    }

    /// Whether the engine writes the client's text into its chat template.
    pub(crate) fn uses_chat_template(&self) -> bool {
        let mut names = MESSAGE_FIELDS.iter().chain(&["questions"]);
        names.any(|name| self.fields.members.contains_key(*name))
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        let input = self.fields.input.iter().map(PoolingInput::heap_bytes);
        let members = self.fields.members.values().map(heap_bytes);
        input.chain(members).sum()
    }

    pub(crate) fn into_spec(
        mut self,
        card: &ModelCard,
        tokenizer: Option<&ModelTokenizer>,
        mut neutralizer: Neutralizer,
    ) -> Result<GenerateSpec, ValidationError> {
        self.fields.check_vocabulary(card)?;
        if let Some(tokenizer) = tokenizer {
            self.fields.fit_template_kwargs(tokenizer);
        }
        if self.api == EngineApi::StructuredDecisions {
            // The engine refuses this field here, and takes only the template variable.
            self.fields.members.shift_remove("reasoning_effort");
        }
        self.fields.neutralize(&mut neutralizer);

        let body = serialize(&self.fields);
        if self.api.is_tokenization() {
            // The model does not run, so there is nothing to cache or to charge.
            return Ok(build_spec(
                self.api,
                &self.fields,
                body,
                RoutingKey::new(0),
                card,
            ));
        }
        let key = build_key(&self.fields, card);
        Ok(GenerateSpec {
            cache_salt: self.cache_salt,
            ..build_spec(self.api, &self.fields, body, key, card)
        })
    }
}

/// Builds the request that makes an engine tokenize `messages` with media.
pub(crate) fn build_tokenize_spec(messages: &[Value], card: &ModelCard) -> GenerateSpec {
    let request = PassThroughRequest {
        api: EngineApi::Tokenize,
        body: json!({"messages": messages}).to_string().into(),
        extensions: vec![EXPAND_MEDIA.to_owned()],
        estimated_prompt_tokens: 0,
        has_media: true,
        shape: Default::default(),
    };
    wrap_request(request, RoutingKey::new(0), card)
}

/// Builds the request that makes an engine render `chat`. `tokenizer` has the engine's template.
pub(crate) fn build_render_spec(
    mut chat: ChatRequest,
    card: &ModelCard,
    codec: &CodecReport,
    tokenizer: Option<&ModelTokenizer>,
    neutralizer: &mut Neutralizer,
) -> Result<(GenerateSpec, CommonParams), ValidationError> {
    let effort_variables = std::mem::take(&mut chat.effort_variables);
    let ForwardedRequest {
        mut fields, params, ..
    } = chat.try_into()?;
    if let Some(tokenizer) = tokenizer {
        fields.fit_template_kwargs(tokenizer);
    }
    if let Some(Value::Object(variables)) = fields.members.get_mut("chat_template_kwargs") {
        variables.retain(|name, _| !effort_variables.contains(&name.as_str()));
    }
    if codec.refuses_template_kwargs {
        fields.remove_derived_kwargs();
    }
    fields.neutralize(neutralizer);
    // The engine would reject a limit that exceeds the remaining context, which the gateway lowers.
    if params.prompt.truncation.is_some() {
        fields.insert("max_tokens", params.max_tokens);
    }

    let body = serialize(&fields);
    fields.check_text_size(body.len())?;
    let mut key = RoutingKey::new(0);
    key.push_value(fields.get("tools"));
    key.push_value(fields.get("messages"));

    let mut spec = build_spec(EngineApi::Render, &fields, body, key, card);
    spec.cache_salt.clone_from(&params.cache_salt);
    Ok((spec, params))
}

/// Estimates the memory that the body or media of `spec` needs: one copy, and one in transit per
/// choice.
pub(crate) fn body_bytes(spec: &GenerateSpec) -> usize {
    let bytes = match spec.codec.pass_through() {
        Some(request) => request.body.len(),
        None => spec.media.iter().map(|item| item.media.url.len()).sum(),
    };
    let rendered_bytes = spec.codec.rendered().map_or(0, |chat| chat.fields.len());
    (bytes + rendered_bytes) * (1 + spec.choices as usize)
}

fn serialize(fields: &ForwardedFields) -> Vec<u8> {
    serde_json::to_vec(fields).expect("JSON values serialize")
}

fn build_key(fields: &ForwardedFields, card: &ModelCard) -> RoutingKey {
    let mut key = RoutingKey::new((card.context_length as usize).saturating_sub(1));
    for name in ["query", "instructions", "state", "input"] {
        key.push_value(fields.get(name));
    }
    // The model reads these once per document, item or question.
    key.estimated_tokens *= count_inputs(fields);
    if let Some(texts) = fields.members.get("text_1") {
        key.push_value(texts);
        // A single text is paired with each one on the other side.
        let count = |texts: &Value| texts.as_array().map_or(1, Vec::len);
        key.estimated_tokens *= (count(fields.get("text_2")) / count(texts)).max(1);
    }
    // Chat templates put tools and their own variables before the messages.
    for name in ["chat_template_kwargs", "tools", "messages"]
        .iter()
        .chain(&BATCH_FIELDS)
    {
        key.push_value(fields.get(name));
    }
    for prompt in fields.input.iter().flat_map(PoolingInput::prompts) {
        key.push_prompt(prompt);
    }
    key
}

/// Returns the number of prompts that the engine makes of a request.
fn count_inputs(fields: &ForwardedFields) -> usize {
    let count = |name: &&str| match fields.get(name) {
        Value::Array(items) => Some(items.len()),
        Value::Object(members) => Some(members.len()),
        _ => None,
    };
    match &fields.input {
        Some(input) => input.prompts().len(),
        None => BATCH_FIELDS.iter().find_map(count).unwrap_or(1),
    }
}

fn build_spec(
    api: EngineApi,
    fields: &ForwardedFields,
    body: Vec<u8>,
    key: RoutingKey,
    card: &ModelCard,
) -> GenerateSpec {
    // The engine rejects or truncates an input that exceeds the context.
    let max_tokens = count_inputs(fields) * card.context_length as usize;
    let estimate = key.estimated_tokens.min(max_tokens);

    let request = PassThroughRequest {
        api,
        body: body.into(),
        extensions: fields.extensions.clone(),
        estimated_prompt_tokens: estimate.try_into().unwrap_or(u32::MAX),
        has_media: fields.has_media,
        shape: describe_shape(fields),
    };
    wrap_request(request, key, card)
}

fn describe_shape(fields: &ForwardedFields) -> RequestShape {
    let hash = |value: Value| XxHash3_64::oneshot(value.to_string().as_bytes());
    let features = FEATURE_FIELDS.map(|name| fields.get(name).is_null());
    let constraints = CONSTRAINT_FIELDS.map(|name| fields.get(name));
    let is_constrained = constraints.iter().any(|value| !value.is_null());
    RequestShape {
        features: hash(json!(features)),
        constraint: is_constrained.then(|| hash(json!(constraints))),
    }
}

/// Wraps `request` in a spec with one choice and no output tokens.
pub(super) fn wrap_request(
    request: PassThroughRequest,
    key: RoutingKey,
    card: &ModelCard,
) -> GenerateSpec {
    GenerateSpec {
        model: card.id.clone(),
        version: Some(ModelVersion::from_card(card)),
        prompt: key.elements,
        choices: 1,
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens: 0,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: false,
        },
        logprobs: None,
        cache_salt: None,
        adapter: None,
        adapter_digest: None,
        partial_outputs: Vec::new(),
        structured_output: None,
        codec: Codec::PassThrough(Arc::new(request)),
        media: Vec::new(),
    }
}
