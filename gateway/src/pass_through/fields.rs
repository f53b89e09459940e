//! The request fields that reach an engine.
//!
//! This is an allowlist, because any engine release may add a field that bypasses routing or tenant
//! isolation. Other fields are ignored or rejected as they are when the gateway does the processing.

use std::collections::HashSet;

use serde_json::{Map, Value, json};
use starling_protocol::extra_params::{LLAMA_CPP_PARAMS, ParamTable, VLLM_PARAMS};
use starling_protocol::pass_through::{EngineApi, NAMED_TOOL_CHOICE};

use super::content::sanitize_messages;
use crate::limits::MAX_TEXT_BYTES;
use crate::openai::field_policy::equals_json;
use crate::openai::field_reader::FieldReader;
use crate::openai::json_parser::heap_bytes;
use crate::openai::template_params::parse_template_kwargs;
use crate::openai::validate::{ValidationError, invalid_value};
use crate::preprocess::reasoning_effort::EffortMapping;

/// Maximum inputs or documents in one request, as in OpenAI's embeddings API.
const MAX_POOLING_INPUTS: usize = 2_048;

const GENERATION_FIELDS: &[&str] = &[
    "temperature",
    "top_p",
    "presence_penalty",
    "frequency_penalty",
    "logit_bias",
    "logprobs",
    "stop",
    "response_format",
];
const CHAT_FIELDS: &[&str] = &[
    "tools",
    "tool_choice",
    "parallel_tool_calls",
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
    ("stop_token_ids", "[]"),
    ("skip_special_tokens", "true"),
    ("include_stop_str_in_output", "false"),
    ("no_stop_trim", "false"),
    ("include_reasoning", "true"),
    ("echo", "false"),
    ("structured_outputs", "null"),
    ("return_token_ids", "false"),
    ("return_tokens_as_token_ids", "false"),
    ("return_prompt_text", "false"),
];
const PROMPT_EXTENSIONS: ParamTable = &[
    ("add_special_tokens", "null"),
    ("truncate_prompt_tokens", "null"),
    ("truncation_side", "null"),
];
const MESSAGE_EXTENSIONS: ParamTable = &[
    ("add_generation_prompt", "true"),
    ("continue_final_message", "false"),
    ("mm_processor_kwargs", "{}"),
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

/// Fields that only the gateway can honor or that steer the engine, with a suffix for the error.
const REJECTED_FIELDS: [(&str, &str); 2] = [
    (
        "prompt_logprobs",
        " when the engine processes the request; use `echo` with `logprobs` on /v1/completions",
    ),
    ("media_io_kwargs", ": set --media-io-kwargs on the engine"),
];

/// Rejects the keys of `kwargs` that an engine would pass to `transformers` as loader or renderer
/// arguments.
fn reject_server_arguments(field: &str, kwargs: &Value) -> Result<(), ValidationError> {
    let mut names = ["chat_template", "tokenize", "trust_remote_code"].into_iter();
    match names.find(|name| kwargs.get(name).is_some()) {
        Some(name) => Err(invalid_value(
            format!("{field}.{name}"),
            "is set by the server",
        )),
        None => Ok(()),
    }
}

/// The part of a request body that is sent to the engine.
#[derive(Debug, Default)]
pub(crate) struct ForwardedFields {
    pub(super) members: Map<String, Value>,
    pub(super) extensions: Vec<String>,
    pub(super) has_media: bool,
}

impl ForwardedFields {
    /// Takes the fields of `api` out of `fields`, except for the token limit and the prompts of a
    /// text completion.
    pub(super) fn take(api: EngineApi, fields: &mut FieldReader) -> Result<Self, ValidationError> {
        for (name, hint) in REJECTED_FIELDS {
            if fields.take(name).is_some() {
                let param = name.to_owned();
                return Err(ValidationError::Unsupported { param, hint });
            }
        }

        let mut forwarded = Self::default();
        forwarded.take_extensions(fields, PROMPT_EXTENSIONS);
        match api {
            EngineApi::Chat => {
                forwarded.take_messages(fields)?;
                forwarded.take_generation(fields);
                forwarded.take_standard(fields, CHAT_FIELDS);
                forwarded.normalize_tool_choice();
            }
            EngineApi::Completions => forwarded.take_generation(fields),
            EngineApi::Embeddings | EngineApi::Classify => forwarded.take_embeddings(fields)?,
            EngineApi::Score => forwarded.take_score(fields)?,
            EngineApi::Rerank => forwarded.take_rerank(fields)?,
            EngineApi::Tokenize => {
                forwarded.take_messages(fields)?;
                forwarded.take_standard(fields, &["prompt", "tools"]);
                forwarded.take_extensions(fields, &[("return_token_strs", "false")]);
            }
            EngineApi::Detokenize => forwarded.take_standard(fields, &["tokens"]),
            // These requests are forms.
            EngineApi::Transcription | EngineApi::Translation => {}
        }

        Ok(forwarded)
    }

    pub(super) fn get(&self, name: &str) -> &Value {
        self.members.get(name).unwrap_or(&Value::Null)
    }

    pub(super) fn insert(&mut self, name: &str, value: impl Into<Value>) {
        self.members.insert(name.to_owned(), value.into());
    }

    /// Rejects a body with too much text, which an engine would tokenize whole before refusing it.
    pub(super) fn check_text_size(&self, body_bytes: usize) -> Result<(), ValidationError> {
        let messages = self.get("messages").as_array().into_iter().flatten();
        let parts = messages.filter_map(|message| message["content"].as_array());
        let is_media = |part: &&Value| part.is_object() && part["type"] != "text";
        let media_bytes: usize = parts.flatten().filter(is_media).map(heap_bytes).sum();
        if body_bytes <= MAX_TEXT_BYTES + media_bytes {
            return Ok(());
        }

        let mut names = ["messages", "input", "documents", "text_2"].into_iter();
        let param = names.find(|name| self.members.contains_key(*name));
        Err(ValidationError::TextTooLong {
            param: param.unwrap_or("prompt"),
            limit: MAX_TEXT_BYTES,
        })
    }

    /// Replaces a reasoning effort that the model's chat template rejects.
    pub(super) fn map_effort(&mut self, efforts: EffortMapping) {
        let Some(kwargs) = self.members.get_mut("chat_template_kwargs") else {
            return;
        };
        efforts.apply(kwargs);
        match kwargs.get("reasoning_effort").cloned() {
            Some(effort) => self.insert("reasoning_effort", effort),
            None => drop(self.members.shift_remove("reasoning_effort")),
        }
    }

    fn take_standard(&mut self, fields: &mut FieldReader, names: &[&str]) {
        for name in names {
            if let Some(value) = fields.take(name) {
                self.insert(name, value);
            }
        }
    }

    fn take_extensions(&mut self, fields: &mut FieldReader, table: ParamTable) {
        for (name, neutral) in table {
            if let Some(value) = fields.take(name) {
                if !equals_json(&value, neutral) {
                    self.extensions.push((*name).to_owned());
                }
                self.insert(name, value);
            }
        }
    }

    fn take_generation(&mut self, fields: &mut FieldReader) {
        self.take_standard(fields, GENERATION_FIELDS);
        for table in [GENERATION_EXTENSIONS, VLLM_PARAMS, LLAMA_CPP_PARAMS] {
            self.take_extensions(fields, table);
        }
        // vLLM has removed these fields and would ignore them.
        for kind in ["json", "regex", "choice", "grammar"] {
            let name = format!("guided_{kind}");
            if let Some(value) = fields.take(&name) {
                self.insert("structured_outputs", json!({kind: value}));
                self.extensions.push(name);
            }
        }
    }

    fn take_messages(&mut self, fields: &mut FieldReader) -> Result<(), ValidationError> {
        let Some(mut messages) = fields.list("messages")? else {
            return Ok(());
        };
        self.has_media = sanitize_messages(&mut messages)?;
        self.insert("messages", messages);
        self.take_extensions(fields, MESSAGE_EXTENSIONS);
        reject_server_arguments("mm_processor_kwargs", self.get("mm_processor_kwargs"))?;
        if self.get("continue_final_message") == true {
            self.insert("add_generation_prompt", false);
        }
        self.take_template_kwargs(fields)
    }

    fn take_template_kwargs(&mut self, fields: &mut FieldReader) -> Result<(), ValidationError> {
        let kwargs = parse_template_kwargs(fields)?;
        if kwargs.is_null() {
            return Ok(());
        }
        reject_server_arguments("chat_template_kwargs", &kwargs)?;
        if let Some(effort) = kwargs.get("reasoning_effort") {
            self.insert("reasoning_effort", effort.clone());
        }
        self.insert("chat_template_kwargs", kwargs);
        Ok(())
    }

    /// Rewrites the forms of `tools` and `tool_choice` that the gateway accepts but engines reject.
    fn normalize_tool_choice(&mut self) {
        let mut choice = self.members.remove("tool_choice").unwrap_or_default();
        let Some(Value::Array(mut tools)) = self.members.remove("tools") else {
            return;
        };

        if choice["type"] == "allowed_tools" {
            let allowed = choice.get("allowed_tools").unwrap_or(&choice);
            let listed = allowed["tools"].as_array().into_iter().flatten();
            let names: HashSet<_> = listed
                .map(|tool| &tool.get("function").unwrap_or(tool)["name"])
                .collect();
            tools.retain(|tool| names.contains(&tool["function"]["name"]));
            choice = allowed["mode"].clone();
        }

        if tools.is_empty() {
            return;
        }

        self.insert("tools", tools);
        if choice.is_object() {
            self.extensions.push(NAMED_TOOL_CHOICE.to_owned());
        }
        if !choice.is_null() {
            self.insert("tool_choice", choice);
        }
    }

    fn take_embeddings(&mut self, fields: &mut FieldReader) -> Result<(), ValidationError> {
        self.take_extensions(fields, POOLING_EXTENSIONS);

        if let Some(format) = fields.string("encoding_format")? {
            if format != "float" && format != "base64" {
                return Err(invalid_value("encoding_format", "must be float or base64"));
            }
            self.insert("encoding_format", format);
        }

        let Some(input) = fields.take("input") else {
            self.take_messages(fields)?;
            if self.get("messages").is_null() {
                return Err(ValidationError::Missing("input".to_owned()));
            }
            return Ok(());
        };

        // Engines also accept objects here, which could name local files.
        let is_prompt = |value: &Value| match value {
            Value::Array(ids) => !ids.is_empty() && ids.iter().all(Value::is_u64),
            other => other.is_string(),
        };
        if !is_prompt(&input) && !is_batch_of(&input, is_prompt) {
            let rule = format!(
                "must be a string, a list of token IDs, or a list of 1 to {MAX_POOLING_INPUTS} of those"
            );
            return Err(invalid_value("input", rule));
        }

        self.insert("input", input);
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
        self.take_standard(fields, &["top_n", "return_documents"]);
        self.take_extensions(fields, POOLING_EXTENSIONS);
        self.take_template_kwargs(fields)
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

        self.take_extensions(fields, POOLING_EXTENSIONS);
        self.take_template_kwargs(fields)
    }
}

fn is_batch_of(value: &Value, is_item: impl Fn(&Value) -> bool) -> bool {
    value.as_array().is_some_and(|items| {
        (1..=MAX_POOLING_INPUTS).contains(&items.len()) && items.iter().all(is_item)
    })
}
