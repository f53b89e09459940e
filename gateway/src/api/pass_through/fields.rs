//! The request fields that reach an engine.
//!
//! The fields are written from the validated request, never copied from its body. The tables are
//! allowlists, because any engine release may add a field that bypasses routing or tenant isolation.

use serde::Serialize;
use serde_json::{Map, Value, json};
use starling_protocol::extra_params::ParamTable;
use starling_protocol::model::ModelCard;
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE, UNCHECKED_TOKEN_IDS};

use super::constraints::{write_constraint, write_tools};
use super::pooling_input::{MAX_POOLING_INPUTS, PoolingInput};
use crate::RequestLimits;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::render::prompt_options::{PromptOptions, Truncation, TruncationSide};
use crate::chat::render::{ModelTokenizer, PromptEnd};
use crate::chat::request::extensions::{EXTRA_PARAMS, parse_prompt_options};
use crate::chat::request::generate_spec::{check_param_ids, check_token_ids, check_token_list};
use crate::chat::request::media_parts::parse_processor_options;
use crate::chat::request::messages::{argument_texts, has_media, parse_messages};
use crate::chat::request::template_params::{
    REASONING_SWITCHES, parse_prompt_end, parse_template_kwargs,
};
use crate::chat::request::tokenize::{TokenizerInput, TokenizerRequest};
use crate::chat::request::tools::{ToolChoice, ToolParams};
use crate::chat::request::{ChatRequest, CommonParams, CompletionRequest, PromptInput};
use crate::chat::validate::field_policy::{count_ignored, equals_json};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::json_parser::{ValueBudget, heap_bytes};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::limits::MAX_TEXT_BYTES;

/// The fields that hold a list of chat messages, or of objects with such a `content`.
pub(super) const MESSAGE_FIELDS: [&str; 2] = ["messages", "inputs"];
/// The fields that hold a list of `data:` URLs.
pub(super) const MEDIA_LIST_FIELDS: [&str; 3] = ["images", "audio", "videos"];

const STANDARD_SCALARS: [&str; 6] = [
    "temperature",
    "top_p",
    "presence_penalty",
    "frequency_penalty",
    "logprobs",
    "top_logprobs",
];

// Extensions are fields that some engines lack. Each is listed with a value that such an engine may
// ignore.
const GENERATION_EXTENSIONS: ParamTable = &[
    ("top_k", "-1"),
    ("min_p", "0"),
    ("repetition_penalty", "1"),
    ("repeat_penalty", "1"),
    ("min_tokens", "0"),
    ("ignore_eos", "false"),
    ("skip_special_tokens", "true"),
    ("include_stop_str_in_output", "false"),
    ("no_stop_trim", "false"),
    ("include_reasoning", "true"),
    ("echo", "false"),
    ("return_token_ids", "false"),
    ("return_tokens_as_token_ids", "false"),
    ("return_prompt_text", "false"),
];
const POOLING_EXTENSIONS: ParamTable = &[
    ("dimensions", "null"),
    ("embed_dtype", r#""float32""#),
    ("endianness", r#""native""#),
    ("use_activation", "null"),
    ("padding", "null"),
    ("instruction", "null"),
    ("instruct", "null"),
    ("max_tokens_per_query", "0"),
    ("max_tokens_per_doc", "0"),
];

/// A validated generation request in the form of the engine's API.
pub(crate) struct ForwardedRequest {
    /// All fields except for the token limit and `prompts`.
    pub(super) fields: ForwardedFields,
    /// Empty for a chat.
    pub(super) prompts: Vec<PromptInput>,
    pub(super) params: CommonParams,
}

impl ForwardedRequest {
    /// Checks the token IDs of the prompts and the parameters against the model's vocabulary.
    pub(super) fn check_vocabulary(&mut self, card: &ModelCard) -> Result<(), ValidationError> {
        for prompt in &self.prompts {
            let PromptInput::Tokens(ids) = prompt else {
                continue;
            };
            if !card.has_vocabulary() {
                self.fields.extensions.push(UNCHECKED_TOKEN_IDS.to_owned());
                break;
            }
            check_token_ids("prompt", ids, card.vocab_size)?;
        }
        check_param_ids(&self.params, card)
    }
}

impl TryFrom<ChatRequest> for ForwardedRequest {
    type Error = ValidationError;

    fn try_from(request: ChatRequest) -> Result<Self, ValidationError> {
        let mut fields = ForwardedFields::default();
        fields.add_generation(&request.params)?;
        fields.add_tool_choice(&request.tools);
        if let Some(parallel) = request.params.scalars.get("parallel_tool_calls") {
            fields.insert("parallel_tool_calls", parallel.clone());
        }
        let params = fields.add_chat(request)?;
        Ok(Self {
            fields,
            prompts: Vec::new(),
            params,
        })
    }
}

impl TryFrom<CompletionRequest> for ForwardedRequest {
    type Error = ValidationError;

    fn try_from(request: CompletionRequest) -> Result<Self, ValidationError> {
        let mut fields = ForwardedFields::default();
        fields.add_generation(&request.params)?;
        fields.add_prompt_options(request.params.prompt);
        Ok(Self {
            fields,
            prompts: request.prompts,
            params: request.params,
        })
    }
}

/// The part of a request body that is sent to the engine.
#[derive(Debug, Default, Serialize)]
pub(crate) struct ForwardedFields {
    #[serde(flatten)]
    pub(super) members: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) input: Option<PoolingInput>,
    #[serde(skip)]
    pub(super) extensions: Vec<String>,
    #[serde(skip)]
    pub(super) has_media: bool,
}

impl ForwardedFields {
    /// Takes and validates the fields of a pooling request.
    pub(super) fn parse_pooling(
        api: EngineApi,
        fields: &mut FieldReader,
        limits: &RequestLimits,
        budget: &ValueBudget,
    ) -> Result<Self, ValidationError> {
        let mut forwarded = Self::default();
        forwarded.add_prompt_options(parse_prompt_options(fields)?);
        for (name, neutral) in POOLING_EXTENSIONS {
            match fields.take(name) {
                Some(Value::Array(_) | Value::Object(_)) => {
                    return Err(invalid_value(
                        *name,
                        "must be a string, a number or a boolean",
                    ));
                }
                Some(value) => forwarded.add_extension(name, value, neutral),
                None => {}
            }
        }

        if api == EngineApi::Pooling
            && let Some(task) = fields.string("task")?
        {
            forwarded.add_extension("task", task, "null");
        }

        match api {
            EngineApi::Score => forwarded.take_score(fields)?,
            EngineApi::Rerank | EngineApi::RerankV2 => forwarded.take_rerank(fields)?,
            _ => forwarded.take_embeddings(fields, limits, budget)?,
        }
        Ok(forwarded)
    }

    /// Writes the fields of a tokenization or detokenization.
    pub(super) fn from_tokenizer_request(
        request: TokenizerRequest,
        limits: &RequestLimits,
    ) -> Result<Self, ValidationError> {
        let mut fields = Self::default();
        if request.return_token_strs {
            fields.add_extension("return_token_strs", true, "false");
        }

        let limit = limits.max_json_values;
        match request.input {
            TokenizerInput::Chat(chat) => drop(fields.add_chat(*chat)?),
            TokenizerInput::Text(text, options) => {
                fields.insert("prompt", text);
                fields.add_prompt_options(options);
            }
            TokenizerInput::Tokens(ids) if ids.len() > limit => {
                let param = Some("tokens".to_owned());
                return Err(ValidationError::TooManyValues { param, limit });
            }
            TokenizerInput::Tokens(ids) => fields.insert("tokens", ids),
        }
        Ok(fields)
    }

    pub(super) fn get(&self, name: &str) -> &Value {
        self.members.get(name).unwrap_or(&Value::Null)
    }

    pub(super) fn insert(&mut self, name: &str, value: impl Into<Value>) {
        self.members.insert(name.to_owned(), value.into());
    }

    /// Returns the size that a body with these fields and `prompts` counts as. JSON spells a token ID
    /// with more bytes than most tokens have, so an ID counts as the least text it can stand for.
    pub(super) fn size_as_text(&self, prompts: &[PromptInput], body_bytes: usize) -> usize {
        if prompts.iter().all(|it| matches!(it, PromptInput::Text(_))) {
            return body_bytes;
        }

        let sizes = prompts.iter().map(|prompt| match prompt {
            PromptInput::Text(text) => text.len(),
            PromptInput::Tokens(ids) => ids.len(),
        });
        sizes.chain(self.members.values().map(heap_bytes)).sum()
    }

    /// Rejects a body with too much text, which an engine would tokenize whole before refusing it.
    pub(super) fn check_text_size(&self, body_bytes: usize) -> Result<(), ValidationError> {
        let lists = MESSAGE_FIELDS
            .iter()
            .filter_map(|name| self.get(name).as_array());
        let messages = lists.flatten();
        let parts = messages.filter_map(|message| message["content"].as_array());
        let is_media = |part: &&Value| part.is_object() && part["type"] != "text";
        let urls = MEDIA_LIST_FIELDS
            .iter()
            .filter_map(|name| self.members.get(*name));
        let media = parts.flatten().filter(is_media).chain(urls);
        let media_bytes: usize = media.map(heap_bytes).sum();
        if body_bytes <= MAX_TEXT_BYTES + media_bytes {
            return Ok(());
        }

        let mut names = [
            "messages",
            "documents",
            "text_2",
            "texts",
            "inputs",
            "items",
            "state",
            "input",
        ]
        .into_iter();
        let param = match self.input {
            Some(_) => Some("input"),
            None => names.find(|name| self.members.contains_key(*name)),
        };
        Err(ValidationError::TextTooLong {
            param: param.unwrap_or("prompt"),
            limit: MAX_TEXT_BYTES,
        })
    }

    /// Checks the token IDs of a pooling, scoring or detokenization request against the model's vocabulary.
    pub(super) fn check_vocabulary(&mut self, card: &ModelCard) -> Result<(), ValidationError> {
        let members = &self.members;
        let items = members.get("items").and_then(Value::as_array);
        let items = items.into_iter().flatten().map(|item| ("items", item));
        let mut lists = ["tokens", "label_token_ids", "query"]
            .into_iter()
            .filter_map(|name| Some((name, members.get(name)?)))
            .chain(items)
            .filter(|(_, ids)| ids[0].is_number());
        let mut inputs = self.input.iter().flat_map(PoolingInput::token_lists);
        if !card.has_vocabulary() {
            if lists.next().is_some() || inputs.next().is_some() {
                self.extensions.push(UNCHECKED_TOKEN_IDS.to_owned());
            }
            return Ok(());
        }

        inputs.try_for_each(|ids| check_token_ids("input", ids, card.vocab_size))?;
        lists.try_for_each(|(name, ids)| check_token_list(name, ids, card.vocab_size))
    }

    /// Neutralizes the control tokens in all that a chat template may write into the prompt.
    pub(super) fn neutralize(&mut self, neutralizer: &mut Neutralizer) {
        for (name, value) in &mut self.members {
            match (name.as_str(), value) {
                (name, Value::Array(messages)) if MESSAGE_FIELDS.contains(&name) => {
                    for message in messages {
                        neutralizer.neutralize_message(message);
                    }
                }
                (
                    "tools"
                    | "tool_choice"
                    | "chat_template_kwargs"
                    | "reasoning_effort"
                    | "input"
                    | "state"
                    | "instructions"
                    | "questions",
                    value,
                ) => {
                    neutralizer.neutralize(value);
                }
                _ => {}
            }
        }
    }

    /// Fits the template variables to the model's chat template, which the engine will render.
    pub(super) fn fit_template_kwargs(&mut self, tokenizer: &ModelTokenizer) {
        let Some(kwargs) = self.members.get_mut("chat_template_kwargs") else {
            return;
        };
        tokenizer.efforts().apply(kwargs);

        // An unread variable can only act as an argument of the renderer, perhaps of a future one.
        // The engine's parsers read the reasoning switches even if the template does not.
        if let Value::Object(variables) = kwargs {
            variables.retain(|name, _| {
                let is_switch = name.contains("thinking") || name.contains("reasoning");
                let is_read = is_switch || !tokenizer.ignores_variable(name);
                if !is_read {
                    count_ignored(name);
                }
                is_read
            });
        }

        match kwargs.get("reasoning_effort").cloned() {
            Some(effort) => self.insert("reasoning_effort", effort),
            None => drop(self.members.shift_remove("reasoning_effort")),
        }
    }

    /// Removes the template variables that stand for other fields, for an engine that takes none.
    pub(super) fn remove_derived_kwargs(&mut self) {
        let Some(Value::Object(variables)) = self.members.get_mut("chat_template_kwargs") else {
            return;
        };
        variables.retain(|name, _| {
            let name = name.as_str();
            !REASONING_SWITCHES.contains(&name) && !matches!(name, "reasoning_effort" | "documents")
        });
        if variables.is_empty() {
            self.members.shift_remove("chat_template_kwargs");
        }
    }

    /// Adds a field that some engines lack. They may ignore it if it has the value `neutral`.
    fn add_extension(&mut self, name: &str, value: impl Into<Value>, neutral: &str) {
        let value = value.into();
        if !equals_json(&value, neutral) {
            self.extensions.push(name.to_owned());
        }
        self.insert(name, value);
    }

    fn add_generation(&mut self, params: &CommonParams) -> Result<(), ValidationError> {
        let output = params.output;
        let versions = output.weight_versions.then_some("return_weight_versions");
        if let Some(param) = versions.or(output.routed_experts.map(|experts| experts.param())) {
            return Err(ValidationError::Unsupported {
                param: param.to_owned(),
                hint: " when the engine processes the request; serve the model on the token path",
            });
        }
        if params.scalars.contains_key("prompt_logprobs") {
            return Err(ValidationError::Unsupported {
                param: "prompt_logprobs".to_owned(),
                hint: " when the engine processes the request; use `echo` with `logprobs` on /v1/completions",
            });
        }

        for (name, value) in &params.scalars {
            if STANDARD_SCALARS.contains(&name.as_str()) {
                self.insert(name, value.clone());
            } else if let Some((_, neutral)) = GENERATION_EXTENSIONS
                .iter()
                .find(|entry| entry.0 == name.as_str())
            {
                self.add_extension(name, value.clone(), neutral);
            }
        }
        for (name, value) in params.extra.values(&EXTRA_PARAMS) {
            self.add_extension(name, value, "null");
        }

        if !params.stop_strings.is_empty() {
            self.insert("stop", params.stop_strings.clone());
        }
        if !params.stop_token_ids.is_empty() {
            self.add_extension("stop_token_ids", params.stop_token_ids.clone(), "[]");
        }
        if !params.logit_bias.is_empty() {
            let biases = params.logit_bias.iter();
            let biases = biases.map(|(id, bias)| (id.to_string(), Value::from(*bias)));
            self.insert("logit_bias", biases.collect::<Map<_, _>>());
        }

        if let Some(param) = &params.structured_output {
            let (name, value) = write_constraint(param)?;
            self.insert(name, value);
            if name != "response_format" {
                self.extensions
                    .extend(param.field.split('.').next().map(str::to_owned));
            }
        }
        Ok(())
    }

    fn add_prompt_options(&mut self, options: PromptOptions) {
        let length = options.truncation.map(|truncation| match truncation {
            Truncation::ToLength(tokens) => json!(tokens),
            Truncation::ToContext => json!(-1),
        });
        let side = match options.side {
            TruncationSide::AfterBos => None,
            TruncationSide::Left => Some(json!("left")),
            TruncationSide::Right => Some(json!("right")),
        };

        for (name, value) in [
            (
                "add_special_tokens",
                options.add_special_tokens.map(Value::Bool),
            ),
            ("truncate_prompt_tokens", length),
            ("truncation_side", side),
        ] {
            if let Some(value) = value {
                self.add_extension(name, value, "null");
            }
        }
    }

    /// Adds the fields that determine the prompt, and returns the others.
    fn add_chat(&mut self, chat: ChatRequest) -> Result<CommonParams, ValidationError> {
        self.add_messages(
            chat.messages,
            chat.argument_texts,
            chat.prompt_end,
            chat.media_options,
        );
        self.add_template_kwargs(chat.template_kwargs);
        self.add_prompt_options(chat.params.prompt);

        let tools = write_tools(chat.tools)?;
        if !tools.is_empty() {
            self.insert("tools", tools);
        }
        Ok(chat.params)
    }

    fn add_messages(
        &mut self,
        mut messages: Vec<Value>,
        texts: Vec<String>,
        end: PromptEnd,
        media_options: Map<String, Value>,
    ) {
        // Templates take the arguments of past calls as an object, and the API as a string.
        let lists = messages
            .iter_mut()
            .filter_map(|message| message.get_mut("tool_calls"));
        for (call, text) in lists.filter_map(Value::as_array_mut).flatten().zip(texts) {
            let arguments = &mut call["function"]["arguments"];
            // Validation has replaced any text that is not an object with an empty one.
            let is_empty = arguments.as_object().is_some_and(Map::is_empty);
            *arguments = if is_empty || text.is_empty() {
                arguments.to_string().into()
            } else {
                text.into()
            };
        }
        self.has_media = has_media(&messages);
        self.insert("messages", messages);

        if end != PromptEnd::GenerationPrompt {
            self.add_extension("add_generation_prompt", false, "true");
        }
        if end == PromptEnd::OpenMessage {
            self.add_extension("continue_final_message", true, "false");
        }
        if !media_options.is_empty() {
            self.add_extension("mm_processor_kwargs", media_options, "{}");
        }
    }

    fn add_template_kwargs(&mut self, kwargs: Value) {
        if let Some(effort) = kwargs.get("reasoning_effort") {
            self.insert("reasoning_effort", effort.clone());
        }
        if !kwargs.is_null() {
            self.insert("chat_template_kwargs", kwargs);
        }
    }

    fn add_tool_choice(&mut self, tools: &ToolParams) {
        if !tools.disabled.is_empty() {
            self.insert("tool_choice", "none");
        }
        if tools.definitions.is_empty() {
            return;
        }

        let choice = match &tools.choice {
            ToolChoice::Auto => json!("auto"),
            ToolChoice::Required => json!("required"),
            ToolChoice::Named(name) => {
                self.extensions.push(NAMED_TOOL_CHOICE.to_owned());
                json!({"type": "function", "function": {"name": name}})
            }
        };
        self.insert("tool_choice", choice);
    }

    fn take_embeddings(
        &mut self,
        fields: &mut FieldReader,
        limits: &RequestLimits,
        budget: &ValueBudget,
    ) -> Result<(), ValidationError> {
        if let Some(format) = fields.string("encoding_format")? {
            if format != "float" && format != "base64" {
                return Err(invalid_value("encoding_format", "must be float or base64"));
            }
            self.insert("encoding_format", format);
        }

        let Some(input) = fields.prompt_at("input") else {
            let missing = || ValidationError::Missing("input".to_owned());
            let messages = fields.take("messages").ok_or_else(missing)?;
            let texts = argument_texts(Some(&messages));
            let messages = parse_messages(Some(messages), limits.max_messages, budget)?;

            // Unlike a chat, the input of a pooling model has no generation prompt by default.
            let adds_prompt = *fields.peek("add_generation_prompt") == true;
            self.add_messages(
                messages,
                texts,
                parse_prompt_end(fields)?,
                parse_processor_options(fields)?,
            );
            if adds_prompt {
                self.insert("add_generation_prompt", true);
            }
            self.add_template_kwargs(parse_template_kwargs(fields)?);
            return Ok(());
        };

        self.input = Some(PoolingInput::parse(input)?);
        Ok(())
    }

    fn take_rerank(&mut self, fields: &mut FieldReader) -> Result<(), ValidationError> {
        self.insert("query", fields.required("query", FieldReader::string)?);
        let documents = fields.take("documents").unwrap_or_default();
        if !documents.is_string() && !is_batch_of(&documents, Value::is_string) {
            let rule = format!("must be a list of 1 to {MAX_POOLING_INPUTS} strings");
            return Err(invalid_value("documents", rule));
        }
        self.insert("documents", documents);

        if let Some(count) = fields.integer("top_n", 0, i64::MAX)? {
            self.insert("top_n", count);
        }
        if let Some(flag) = fields.boolean("return_documents")? {
            self.insert("return_documents", flag);
        }
        self.add_template_kwargs(parse_template_kwargs(fields)?);
        Ok(())
    }

    /// Takes the two sides under any of vLLM's names, and forwards them under the oldest.
    fn take_score(&mut self, fields: &mut FieldReader) -> Result<(), ValidationError> {
        const SIDES: [&[&str]; 2] = [
            &["text_1", "queries", "data_1"],
            &["text_2", "documents", "items", "data_2"],
        ];
        for names in SIDES {
            let given = names
                .iter()
                .find_map(|name| Some((*name, fields.take(name)?)));
            let (name, texts) = given.ok_or_else(|| ValidationError::Missing(names[0].into()))?;
            if !texts.is_string() && !is_batch_of(&texts, Value::is_string) {
                let rule =
                    format!("must be a string or a list of 1 to {MAX_POOLING_INPUTS} strings");
                return Err(invalid_value(name, rule));
            }
            self.insert(names[0], texts);
        }

        self.add_template_kwargs(parse_template_kwargs(fields)?);
        Ok(())
    }
}

pub(super) fn is_batch_of(value: &Value, is_item: impl Fn(&Value) -> bool) -> bool {
    value.as_array().is_some_and(|items| {
        (1..=MAX_POOLING_INPUTS).contains(&items.len()) && items.iter().all(is_item)
    })
}
