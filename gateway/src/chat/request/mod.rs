//! The typed chat and text completion requests, into which every API is parsed.

pub mod extensions;
pub mod generate_spec;
pub(crate) mod generation;
pub mod media_parts;
pub mod messages;
pub(crate) mod revision;
pub mod sampling_fields;
pub(crate) mod session;
pub mod structured_output;
pub mod template_params;
pub mod tokenize;
pub mod tools;
mod truncation;

use serde_json::{Map, Value};
use starling_ids::TokenId;
use starling_protocol::codec::EngineDefaults;
use starling_protocol::extra_params::ExtraParams;
use starling_protocol::routed_experts::{PROMPT_START_PARAM, RoutedExpertsParams};
use starling_protocol::sampling::SamplingDefaults;
use starling_protocol::structured_output::StructuredOutput;

use super::validate::field_reader::{FieldReader, type_error};
use super::validate::json_parser::{JsonNode, ValueBudget, heap_bytes};
use crate::RequestLimits;
use crate::chat::parse::OutputOptions;
use crate::chat::render::PromptEnd;
use crate::chat::render::prompt_options::PromptOptions;
use crate::chat::validate::{MAX_CHOICES, MAX_TOP_LOGPROBS, ValidationError, invalid_value};
use crate::limits::{MAX_PRIORITY, MIN_PRIORITY};
use extensions::{
    adopt_reasoning_options, has_reasoning_limit, parse_extra_params, parse_nvext,
    parse_output_options, parse_prompt_options,
};
use media_parts::parse_processor_options;
use messages::History;
use revision::RevisionPolicy;
use sampling_fields::{parse_logit_bias, parse_stop_strings, parse_stop_token_ids, parse_token_id};
use structured_output::StructuredOutputParam;
use template_params::{list_effort_variables, parse_prompt_end, parse_template_kwargs};
use tools::ToolParams;

/// Upper bound on token counts, larger than any model's context.
const MAX_TOKEN_LIMIT: i64 = 100_000_000;
/// The default `max_tokens` of a text completion in OpenAI's and vLLM's APIs.
const DEFAULT_COMPLETION_TOKENS: u32 = 16;

/// Whether a response is streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseMode {
    /// One JSON document.
    Unary,
    /// Server-sent events.
    Stream {
        /// Send a usage chunk before `[DONE]`.
        include_usage: bool,
    },
}

/// Parameters common to chat and text completion requests.
#[derive(Debug, Clone, PartialEq)]
pub struct CommonParams {
    /// The requested model name; never empty.
    pub model: String,
    /// Output token limit, which is lowered to fit the context. Only a text completion may ask for 0.
    pub max_tokens: Option<u32>,
    /// The limit without `max_tokens`.
    pub default_max_tokens: u32,
    /// Minimum number of output tokens.
    pub min_tokens: u32,
    /// Overrides of the model's sampling defaults.
    pub sampling: SamplingDefaults,
    /// Sampling seed; chosen by the gateway when absent.
    pub seed: Option<u64>,
    /// Penalty for tokens that already occur in the output, from -2 to 2.
    pub presence_penalty: f32,
    /// Penalty per occurrence of a token in the output, from -2 to 2.
    pub frequency_penalty: f32,
    /// Token IDs and the bias added to their logits, from -100 to 100.
    pub logit_bias: Vec<(TokenId, f32)>,
    /// Strings that end generation.
    pub stop_strings: Vec<String>,
    /// Tokens that end generation.
    pub stop_token_ids: Vec<TokenId>,
    /// Continue past the EOS token.
    pub ignore_eos: bool,
    /// Omit special tokens from the output text.
    pub skip_special_tokens: bool,
    /// Choices per prompt (`n`).
    pub choices: u32,
    /// Number of top logprobs per token; `None` disables logprobs.
    pub logprobs: Option<u8>,
    /// Streaming or non-streaming.
    pub response_mode: ResponseMode,
    /// Requests with different salts share no cache entries.
    pub cache_salt: Option<String>,
    /// Scheduling priority; lower values run first.
    pub priority: Option<i32>,
    /// Dynamo's priority, on the scale of `priority`.
    pub priority_hint: Option<i32>,
    /// The session's name, from `prompt_cache_key`.
    pub session: Option<String>,
    /// Constraint on the output format.
    pub structured_output: Option<StructuredOutputParam>,
    /// Engine-specific sampling parameters.
    pub extra: ExtraParams,
    /// Changes to the tokenized prompt.
    pub prompt: PromptOptions,
    /// Optional parts of the response.
    pub output: OutputOptions,
    /// The client's choice for the response's `id`.
    pub request_id: Option<String>,
    /// The validated booleans and numbers by the client's names, which pass-through must keep.
    pub scalars: Map<String, Value>,
}

/// A chat of any API, named as in `POST /v1/chat/completions`.
#[derive(Debug, Clone, PartialEq)]
pub struct ChatRequest {
    /// Messages, normalized for chat templates.
    pub messages: Vec<Value>,
    /// The text of each past tool call's arguments, which pass-through must keep. Empty if the
    /// client sent an object.
    pub argument_texts: Vec<String>,
    /// Tool definitions and tool choice.
    pub tools: ToolParams,
    /// An object of extra template variables, or null.
    pub template_kwargs: Value,
    /// The variables that only stand for `reasoning_effort`, which an engine maps in its own way.
    pub effort_variables: Vec<&'static str>,
    /// How the rendered prompt ends.
    pub prompt_end: PromptEnd,
    /// Options of the engine's media processor.
    pub media_options: Map<String, Value>,
    /// Sampling, stopping and streaming parameters.
    pub params: CommonParams,
    /// What the server may give up if the chat fails with it.
    pub(crate) revision_policy: RevisionPolicy,
}

/// One prompt of a completions request.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize)]
#[serde(untagged)]
pub enum PromptInput {
    /// Text that the gateway tokenizes.
    Text(String),
    /// A non-empty list of token IDs.
    Tokens(Vec<TokenId>),
}

/// A text completion of any API, named as in `POST /v1/completions`.
#[derive(Debug, Clone, PartialEq)]
pub struct CompletionRequest {
    /// At least one prompt. Choices are returned in prompt order.
    pub prompts: Vec<PromptInput>,
    /// Sampling, stopping and streaming parameters.
    pub params: CommonParams,
}

impl CommonParams {
    /// Returns the structured output constraint, if any.
    pub fn constraint(&self) -> Option<&StructuredOutput> {
        Some(&self.structured_output.as_ref()?.constraint)
    }

    /// Applies the settings that the engine's own API would apply.
    pub fn apply_engine_defaults(&mut self, defaults: EngineDefaults) {
        let limit = defaults.max_tokens.unwrap_or(u32::MAX);
        self.sampling = self.sampling.or(defaults.sampling);
        self.max_tokens = self.max_tokens.map(|tokens| tokens.min(limit));
        self.default_max_tokens = self.default_max_tokens.min(limit);

        if !self.scalars.contains_key("presence_penalty") {
            self.presence_penalty = defaults.presence_penalty;
        }
        if !self.scalars.contains_key("frequency_penalty") {
            self.frequency_penalty = defaults.frequency_penalty;
        }
        if !self.scalars.contains_key("skip_special_tokens") {
            self.skip_special_tokens &= !defaults.keeps_special_tokens;
        }
    }

    /// Returns the prompt length that leaves room for the output in a context of `context_length`.
    pub fn max_prompt_tokens(&self, context_length: usize) -> usize {
        let reserved = match (self.max_tokens, self.default_max_tokens) {
            // Reserving the whole context would leave no prompt.
            (Some(limit), _) if limit as usize >= context_length => 1,
            (Some(limit), _) => limit.max(1),
            (None, u32::MAX) => 1,
            (None, tokens) => tokens,
        };
        context_length.saturating_sub(reserved as usize)
    }

    /// Estimates the memory held while the choices for one prompt of `prompt_tokens` are generated.
    pub fn generation_bytes(&self, prompt_tokens: usize) -> usize {
        /// Detokenizer and stream state.
        const CHOICE_BYTES: usize = 2 << 10;
        let grammar_bytes = self.constraint().map_or(0, StructuredOutput::heap_bytes);
        let choices = self.choices as usize * CHOICE_BYTES;
        prompt_tokens * size_of::<TokenId>()
            + size_of_val(self.logit_bias.as_slice())
            + self.extra.json_bytes()
            + grammar_bytes
            + choices
    }
}

impl ChatRequest {
    /// Returns the approximate heap usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.messages.iter().map(heap_bytes).sum::<usize>()
            + self.argument_texts.iter().map(String::len).sum::<usize>()
            + self.tools.heap_bytes()
            + heap_bytes(&self.template_kwargs)
    }

    /// Parses and validates a request body.
    pub fn parse(body: &[u8], limits: &RequestLimits) -> Result<Self, ValidationError> {
        let value_budget = ValueBudget::new(limits.max_json_values);
        let mut fields = FieldReader::parse(body, &value_budget)?;
        let model = parse_model(&mut fields)?;
        Self::from_fields(fields, model, limits, &value_budget)
    }

    /// Parses the fields other than `model`.
    pub fn from_fields(
        mut fields: FieldReader,
        model: String,
        limits: &RequestLimits,
        value_budget: &ValueBudget,
    ) -> Result<Self, ValidationError> {
        let history = History::parse(fields.take("messages"), limits.max_messages, value_budget)?;
        Self::from_history(history, fields, model, limits)
    }

    /// Parses the fields other than `model` and `messages`.
    pub(crate) fn from_history(
        history: History,
        mut fields: FieldReader,
        model: String,
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let token_limit = parse_token_limit(&mut fields, "max_tokens", 1)?;
        // `max_completion_tokens` takes precedence.
        let token_limit =
            parse_token_limit(&mut fields, "max_completion_tokens", 1)?.or(token_limit);

        let logprobs_enabled = fields.boolean("logprobs")?.unwrap_or(false);
        let top_logprobs = fields.integer("top_logprobs", 0, MAX_TOP_LOGPROBS as i64)?;
        if top_logprobs.is_some_and(|count| count > 0) && !logprobs_enabled {
            return Err(invalid_value("top_logprobs", "needs `logprobs` to be true"));
        }
        let logprobs = logprobs_enabled.then_some(top_logprobs.unwrap_or(0) as u8);

        let tools = tools::parse_tools(&mut fields, history.tools, limits.max_tools)?;
        let revision_policy = RevisionPolicy {
            is_budget_optional: !has_reasoning_limit(&fields),
            ..RevisionPolicy::default()
        };
        adopt_reasoning_options(&mut fields)?;
        let effort_variables = list_effort_variables(&fields);
        let template_kwargs = parse_template_kwargs(&mut fields)?;
        let prompt_end = parse_prompt_end(&mut fields)?;
        let media_options = parse_processor_options(&mut fields)?;
        let params = parse_common_params(&mut fields, model, token_limit, logprobs)?;
        fields.finish_request()?;

        Ok(Self {
            messages: history.messages,
            argument_texts: history.argument_texts,
            tools,
            template_kwargs,
            effort_variables,
            prompt_end,
            media_options,
            params,
            revision_policy,
        })
    }
}

impl CompletionRequest {
    /// Returns the approximate heap usage in bytes.
    pub fn heap_bytes(&self) -> usize {
        let bytes = |prompt: &PromptInput| match prompt {
            PromptInput::Text(text) => text.len(),
            PromptInput::Tokens(ids) => size_of_val(ids.as_slice()),
        };
        self.prompts.iter().map(bytes).sum()
    }

    /// Parses and validates a request body.
    pub fn parse(body: &[u8], limits: &RequestLimits) -> Result<Self, ValidationError> {
        let value_budget = ValueBudget::new(limits.max_json_values);
        let mut fields = FieldReader::parse(body, &value_budget)?;
        let model = parse_model(&mut fields)?;
        Self::from_fields(fields, model, limits)
    }

    /// Parses the fields other than `model`.
    pub(crate) fn from_fields(
        mut fields: FieldReader,
        model: String,
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let prompts = parse_prompts(fields.prompt(), limits.max_prompts)?;
        Self::from_prompts(prompts, fields, model, limits)
    }

    /// Parses the fields other than `model` and `prompt`.
    pub(crate) fn from_prompts(
        prompts: Vec<PromptInput>,
        mut fields: FieldReader,
        model: String,
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let is_unlimited = fields.is_null("max_tokens");
        let token_limit = parse_token_limit(&mut fields, "max_tokens", 0)?;
        let logprobs = fields
            .integer("logprobs", 0, MAX_TOP_LOGPROBS as i64)?
            .map(|count| count as u8);

        let mut params = parse_common_params(&mut fields, model, token_limit, logprobs)?;
        params.output.echo_logprobs = logprobs.filter(|_| params.output.echo);
        params.output.prompt_only = token_limit == Some(0);
        if !is_unlimited {
            params.default_max_tokens = DEFAULT_COMPLETION_TOKENS;
        }

        params.output.weight_versions = fields.boolean("return_weight_versions")? == Some(true);
        let start = fields.integer(PROMPT_START_PARAM, 0, MAX_TOKEN_LIMIT)?;
        params.output.routed_experts = start.map(|start| RoutedExpertsParams {
            start: start as u32,
            is_required: true,
            is_npy: true,
        });

        let max = limits.max_choices;
        if prompts.len() * params.choices as usize > max {
            let rule =
                format!("results in more than {max} choices over all prompts (--max-choices)");
            return Err(invalid_value("n", rule));
        }

        fields.finish_request()?;
        Ok(Self { prompts, params })
    }
}

pub(crate) fn parse_model(fields: &mut FieldReader) -> Result<String, ValidationError> {
    match fields.string("model")? {
        None => Err(ValidationError::Missing("model".into())),
        Some(name) if name.is_empty() => Err(invalid_value("model", "must not be empty")),
        Some(name) => Ok(name),
    }
}

fn parse_token_limit(
    fields: &mut FieldReader,
    param: &'static str,
    min: i64,
) -> Result<Option<u32>, ValidationError> {
    let tokens = fields.integer(param, min, i64::MAX)?;
    Ok(tokens.map(|tokens| tokens.min(MAX_TOKEN_LIMIT) as u32))
}

fn parse_common_params(
    fields: &mut FieldReader,
    model: String,
    max_tokens: Option<u32>,
    logprobs: Option<u8>,
) -> Result<CommonParams, ValidationError> {
    let priority_hint = parse_nvext(fields)?;
    let best_of = fields.integer("best_of", 1, i64::from(MAX_CHOICES))?;
    let choices = fields.integer("n", 1, i64::from(MAX_CHOICES))?.unwrap_or(1);
    if best_of.is_some_and(|count| count != choices) {
        return Err(ValidationError::Unsupported {
            param: "best_of".into(),
            hint: " unless it equals `n`",
        });
    }

    let streaming = fields.boolean("stream")?.unwrap_or(false);
    let mut output = parse_output_options(fields, streaming)?;
    let response_mode = parse_response_mode(fields, streaming, &mut output)?;

    // llama.cpp's name for `repetition_penalty`.
    let repeat_penalty = fields.positive("repeat_penalty", 2.0)?;
    Ok(CommonParams {
        model,
        max_tokens,
        default_max_tokens: u32::MAX,
        min_tokens: fields
            .integer("min_tokens", 0, MAX_TOKEN_LIMIT)?
            .unwrap_or(0) as u32,
        sampling: SamplingDefaults {
            temperature: fields.number("temperature", 0.0, 2.0)?,
            top_p: fields.positive("top_p", 1.0)?,
            // vLLM clients send -1 to disable top-k.
            top_k: fields
                .integer("top_k", -1, MAX_TOKEN_LIMIT)?
                .map(|count| count.max(0) as u32),
            min_p: fields.number("min_p", 0.0, 1.0)?,
            repetition_penalty: fields
                .positive("repetition_penalty", 2.0)?
                .or(repeat_penalty),
        },
        seed: fields
            .integer("seed", i64::MIN, i64::MAX)?
            // vLLM and llama.cpp take this value for no seed.
            .filter(|seed| *seed != -1)
            .map(i64::cast_unsigned),
        presence_penalty: fields.number("presence_penalty", -2.0, 2.0)?.unwrap_or(0.0),
        frequency_penalty: fields
            .number("frequency_penalty", -2.0, 2.0)?
            .unwrap_or(0.0),
        logit_bias: parse_logit_bias(fields)?,
        stop_strings: parse_stop_strings(fields)?,
        stop_token_ids: parse_stop_token_ids(fields)?,
        ignore_eos: fields.boolean("ignore_eos")?.unwrap_or(false),
        skip_special_tokens: fields.boolean("skip_special_tokens")?.unwrap_or(true),
        choices: choices as u32,
        logprobs,
        response_mode,
        cache_salt: fields.bounded_string("cache_salt")?,
        priority: fields
            .integer("priority", i64::from(MIN_PRIORITY), i64::from(MAX_PRIORITY))?
            .map(|priority| priority as i32),
        priority_hint,
        session: fields
            .take("prompt_cache_key")
            .and_then(|key| session::normalize_name(key.as_str()?.as_bytes())),
        structured_output: structured_output::parse(fields)?,
        prompt: parse_prompt_options(fields)?,
        output,
        request_id: fields.bounded_string("request_id")?,
        extra: parse_extra_params(fields)?,
        scalars: fields.take_scalars(),
    })
}

fn parse_response_mode(
    fields: &mut FieldReader,
    stream: bool,
    output: &mut OutputOptions,
) -> Result<ResponseMode, ValidationError> {
    let Some(mut options) = fields.object("stream_options")? else {
        return Ok(if stream {
            ResponseMode::Stream {
                include_usage: false,
            }
        } else {
            ResponseMode::Unary
        });
    };
    if !stream {
        return Err(invalid_value("stream_options", "needs `stream` to be true"));
    }
    let include_usage = options.boolean("include_usage")?.unwrap_or(false);
    output.continuous_usage = options.boolean("continuous_usage_stats")?.unwrap_or(false);
    options.finish(&[])?;
    Ok(ResponseMode::Stream { include_usage })
}

fn parse_prompts(node: Option<JsonNode>, max: usize) -> Result<Vec<PromptInput>, ValidationError> {
    match node {
        None => Err(ValidationError::Missing("prompt".into())),
        Some(JsonNode::Value(other)) if !other.is_string() => Err(type_error(
            "prompt",
            "a string, a list of strings, or token ids",
            &other,
        )),
        Some(JsonNode::List { ids, rest })
            if ids.is_empty()
                && !matches!(rest.first(), None | Some(JsonNode::Value(Value::Number(_)))) =>
        {
            if rest.len() > max {
                let rule = format!("may contain at most {max} prompts (--max-prompts)");
                return Err(invalid_value("prompt", rule));
            }

            rest.into_iter()
                .enumerate()
                .map(|(index, node)| parse_prompt(&format!("prompt[{index}]"), node))
                .collect()
        }
        Some(single) => Ok(vec![parse_prompt("prompt", single)?]),
    }
}

pub(crate) fn parse_prompt(param: &str, node: JsonNode) -> Result<PromptInput, ValidationError> {
    match node {
        JsonNode::Value(Value::String(text)) => Ok(PromptInput::Text(text)),
        JsonNode::Value(other) => Err(type_error(param, "a string or a list of token ids", &other)),
        JsonNode::List { mut ids, rest } => {
            for node in rest {
                ids.push(parse_token_id(param, &node.into_value())?);
            }
            if ids.is_empty() {
                return Err(invalid_value(param, "must not be an empty list"));
            }
            Ok(PromptInput::Tokens(ids))
        }
    }
}

#[cfg(test)]
mod tests;
