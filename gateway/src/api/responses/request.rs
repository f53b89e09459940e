//! Parses a Responses request into a [`ChatRequest`](crate::chat::request::ChatRequest).
//!
//! That takes two steps, between which the caller fetches the stored items that the request
//! refers to.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde_json::{Value, json};
use starling_protocol::sampling::SamplingDefaults;
use starling_response_store::ResponseId;

use super::encoder::{ResponseContext, ResponseTarget};
use super::input::{translate_configuration, translate_item};
use super::tools::{EchoedTools, ToolTable};
use crate::RequestLimits;
use crate::api::pipeline::source::{ApiRequest, BodyParser};
use crate::api::translate::chat_builder::{ChatBuilder, Role};
use crate::api::translate::object_writer::to_json;
use crate::api::translate::{Result, reject_field};
use crate::chat::request::messages::text_part;
use crate::chat::validate::field_reader::{FieldReader, type_error};
use crate::chat::validate::json_parser::{ValueBudget, heap_bytes};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::RequestError;
use crate::generate::recording::Recorder;

pub(crate) const PREVIOUS_RESPONSE_ID: &str = "previous_response_id";

const UNSUPPORTED_FIELDS: [(&str, &str); 4] = [
    ("conversation", "; use `previous_response_id`"),
    ("prompt", "; use `instructions`"),
    ("messages", " on this endpoint; use `input`"),
    ("moderation", ""),
];

const INCLUDE_LOGPROBS: &str = "message.output_text.logprobs";
const INCLUDE_OPAQUE_REASONING: &str = "reasoning.encrypted_content";
/// The other values of `include`. An input image always has its URL, and the rest are parts of
/// built-in tools' items, which no response has.
const INCLUDED_ANYWAY: [&str; 6] = [
    "message.input_image.image_url",
    "code_interpreter_call.outputs",
    "computer_call_output.output.image_url",
    "file_search_call.results",
    "web_search_call.action.sources",
    "web_search_call.results",
];

/// A reference to a previous response or to one item.
pub(crate) struct Reference {
    /// The request field that holds the reference.
    pub(crate) param: String,
    pub(crate) id: String,
    /// The referenced items in JSON Lines format, once fetched.
    pub(crate) items: Bytes,
}

enum Input {
    Item { index: usize, item: Value },
    Reference(Reference),
}

/// A typed request, and what its response is encoded with.
pub(crate) struct TranslatedRequest {
    pub(crate) request: ApiRequest,
    pub(crate) parser: BodyParser,
    pub(crate) response: Arc<ResponseContext>,
}

/// A parsed request whose references may still be unresolved.
pub(crate) struct ResponsesRequest {
    pub(crate) store: bool,
    pub(crate) background: bool,
    pub(crate) streams: bool,
    pub(crate) heap_bytes: usize,
    fields: FieldReader,
    inputs: Vec<Input>,
    /// Shared by the body and the stored items.
    budget: ValueBudget,
    body: Bytes,
    limits: RequestLimits,
    /// Whether [`Self::with_input`] has replaced the input of `body`.
    is_input_replaced: bool,
}

impl ResponsesRequest {
    pub(crate) fn parse(body: Bytes, limits: RequestLimits) -> Result<Self> {
        let budget = ValueBudget::new(limits.max_json_values);
        let root = Value::Object(FieldReader::parse(&body, &budget)?.into_unread());
        let heap_bytes = heap_bytes(&root);
        let mut fields = FieldReader::new("", root)?;

        for (field, hint) in UNSUPPORTED_FIELDS {
            reject_field(&mut fields, field, hint)?;
        }

        let reference = |param, id: &str| {
            Input::Reference(Reference {
                param,
                id: id.to_owned(),
                items: Bytes::new(),
            })
        };

        let mut inputs = Vec::new();
        if let Some(id) = fields.peek(PREVIOUS_RESPONSE_ID).as_str() {
            inputs.push(reference(PREVIOUS_RESPONSE_ID.to_owned(), id));
        }

        let items = match fields.take("input") {
            None if inputs.is_empty() => return Err(ValidationError::Missing("input".into())),
            None => Vec::new(),
            Some(Value::String(text)) => {
                vec![Value::from_iter([
                    ("role", "user".to_owned()),
                    ("content", text),
                ])]
            }
            Some(Value::Array(items)) => items,
            Some(other) => return Err(type_error("input", "a string or a list", &other)),
        };
        let max = limits.max_messages;
        if items.len() > max {
            let rule = format!("may contain at most {max} items (--max-messages)");
            return Err(invalid_value("input", rule));
        }

        for (index, item) in items.into_iter().enumerate() {
            let is_untyped = item["type"].is_null() && item["role"].is_null();
            inputs.push(match item["id"].as_str() {
                Some(id) if is_untyped || item["type"] == "item_reference" => {
                    reference(format!("input[{index}]"), id)
                }
                _ => Input::Item { index, item },
            });
        }

        Ok(Self {
            store: fields.boolean("store")?.unwrap_or(true),
            background: fields.boolean("background")?.unwrap_or(false),
            streams: *fields.peek("stream") == true,
            heap_bytes,
            fields,
            inputs,
            budget,
            body,
            limits,
            is_input_replaced: false,
        })
    }

    pub(crate) fn references_mut(&mut self) -> Vec<&mut Reference> {
        let references = self.inputs.iter_mut().filter_map(|input| match input {
            Input::Reference(reference) => Some(reference),
            Input::Item { .. } => None,
        });
        references.collect()
    }

    fn stored_items(&self) -> impl Iterator<Item = &Bytes> {
        self.inputs.iter().filter_map(|input| match input {
            Input::Reference(reference) => Some(&reference.items),
            Input::Item { .. } => None,
        })
    }

    fn input_bytes(&self) -> usize {
        self.body.len() + self.stored_items().map(Bytes::len).sum::<usize>()
    }

    /// Returns the cost of [`Self::translate`] on the tokenizer pool.
    pub(crate) fn cost(&self) -> usize {
        // A custom tool's grammar takes long to compile for its size.
        if self.may_declare_tools() {
            usize::MAX
        } else {
            self.input_bytes()
        }
    }

    fn may_declare_tools(&self) -> bool {
        let may_declare = |input: &Input| match input {
            Input::Item { item, .. } => !item["tools"].is_null(),
            Input::Reference(_) => true,
        };
        !self.fields.peek("tools").is_null() || self.inputs.iter().any(may_declare)
    }

    /// Replaces the input and its references by `items`, in JSON Lines format.
    pub(crate) fn with_input(mut self, items: Bytes) -> Self {
        self.is_input_replaced = true;
        self.inputs = vec![Input::Reference(Reference {
            param: "input".to_owned(),
            id: String::new(),
            items,
        })];
        self
    }

    /// Returns a parser that produces this request again, without reading the store.
    fn parser(&self, id: ResponseId) -> BodyParser {
        let body = self.body.clone();
        let limits = self.limits;
        let is_input_replaced = self.is_input_replaced;
        let stored: Vec<Bytes> = self.stored_items().cloned().collect();

        let parse = move || {
            let mut request = Self::parse(body.clone(), limits)?;
            if is_input_replaced {
                request = request.with_input(Bytes::new());
            }
            for (reference, items) in request.references_mut().into_iter().zip(&stored) {
                reference.items = items.clone();
            }

            // Only the typed request is used. The first translation's context encodes the response.
            let target = ResponseTarget {
                id,
                is_stored: false,
                created_s: 0,
                earlier_output: None,
            };
            Ok(request.translate(target)?.request)
        };
        BodyParser::new(self.input_bytes(), parse).with_cost(self.cost())
    }

    pub(crate) fn translate(
        self,
        mut target: ResponseTarget,
    ) -> Result<TranslatedRequest, RequestError> {
        let parser = self.parser(target.id);
        let mut fields = self.fields;
        let model = fields.peek("model").as_str().unwrap_or_default().to_owned();
        let echoed_fields = echoed_fields(&fields);
        let declared_tools = fields.peek("tools").clone();
        let truncates = match fields.string("truncation")?.as_deref() {
            None | Some("disabled") => false,
            Some("auto") => true,
            Some(_) => {
                return Err(fields
                    .invalid("truncation", "must be auto or disabled")
                    .into());
            }
        };
        let requested =
            json!({"temperature": fields.peek("temperature"), "top_p": fields.peek("top_p")});
        let reasoning = fields.peek("reasoning");
        let reasoning_as_summary =
            reasoning["summary"].is_string() || reasoning["generate_summary"].is_string();
        let drops_past_reasoning = reasoning["context"] == "current_turn";
        let include = take_include(&mut fields)?;

        let mut chat = ChatBuilder::default();
        chat.paths.insert("messages", "input");
        let mut tools = ToolTable::default();
        tools.add_all(&mut fields, &mut chat)?;
        if let Some(text) = fields.string("instructions")? {
            chat.add_part(Role::System, text_part(text), "instructions");
        }

        // Input items may update these.
        translate_params(&mut fields, &mut chat)?;
        if include.contains(&INCLUDE_LOGPROBS) {
            chat.set("logprobs", true, "include");
        } else {
            fields.take("top_logprobs");
        }

        let mut input_items = Vec::new();
        let mut add_item = |path: &str, item: Value| {
            if target.is_stored {
                input_items.push(to_json(&item).freeze());
            }
            translate_item(FieldReader::new(path, item)?, &mut tools, &mut chat)
        };
        for input in self.inputs {
            match input {
                Input::Item { index, item } => add_item(&format!("input[{index}]"), item)?,
                Input::Reference(Reference { param, items, .. }) => {
                    for line in String::from_utf8_lossy(&items).lines() {
                        let item = self.budget.parse_nested(&param, line)?;
                        add_item(&param, item.unwrap_or_default())?;
                    }
                }
            }
        }

        if drops_past_reasoning {
            chat.keep_current_reasoning();
        }
        if let Some(choice) = fields.take("tool_choice") {
            chat.set_tool_choice(tools.translate_choice(choice)?);
        }
        if self.background {
            fields.boolean("stream")?;
            chat.set("stream", true, "background");
        }
        let (mut chat, paths) = chat.finish(fields, &self.limits)?;
        chat.revision_policy.truncates = truncates;
        chat.revision_policy.strict_by_default =
            tools.strict_by_default.values().copied().collect();

        let response = Arc::new(ResponseContext {
            recorder: target.earlier_output.take().map(Recorder::new),
            target,
            model,
            echoed_fields,
            echoed_tools: EchoedTools::new(declared_tools, &tools),
            sampling: SamplingDefaults::from_generation_config(&requested).into(),
            input_items,
            tools,
            reasoning_as_summary,
            has_opaque_reasoning: include.contains(&INCLUDE_OPAQUE_REASONING),
            early_events: Default::default(),
            finished: Default::default(),
        });
        let request = ApiRequest {
            adapter_bytes: response.memory_bytes(),
            ..ApiRequest::translated(chat, paths, response.clone())
        };
        Ok(TranslatedRequest {
            request,
            parser,
            response,
        })
    }
}

/// Serializes the request fields that the response object repeats.
fn echoed_fields(fields: &FieldReader) -> Vec<(&'static str, BytesMut)> {
    let defaults = [
        ("frequency_penalty", "0"),
        ("instructions", "null"),
        ("max_output_tokens", "null"),
        ("max_tool_calls", "null"),
        ("metadata", "{}"),
        ("parallel_tool_calls", "true"),
        ("presence_penalty", "0"),
        (PREVIOUS_RESPONSE_ID, "null"),
        ("prompt_cache_key", "null"),
        ("reasoning", "null"),
        ("safety_identifier", "null"),
        ("text", r#"{"format":{"type":"text"}}"#),
        ("tool_choice", r#""auto""#),
        ("top_logprobs", "0"),
        ("truncation", r#""disabled""#),
        ("user", "null"),
    ];
    let echo = |(field, default): (&'static str, &str)| match fields.peek(field) {
        Value::Null => (field, default.into()),
        value => (field, to_json(complete_echo(field, value.clone()))),
    };
    defaults.map(echo).into()
}

/// Adds the members that are optional in a request, but required in a response.
fn complete_echo(field: &str, mut value: Value) -> Value {
    fn add_missing(object: &mut Value, defaults: Value) {
        if let (Value::Object(members), Value::Object(defaults)) = (object, defaults) {
            for (name, default) in defaults {
                members.entry(name).or_insert(default);
            }
        }
    }

    match field {
        "reasoning" => add_missing(&mut value, json!({"effort": null, "summary": null})),
        "text" if value["format"]["type"] == "json_schema" => {
            add_missing(
                &mut value["format"],
                json!({"description": null, "strict": false}),
            );
        }
        "text" => add_missing(&mut value, json!({"format": {"type": "text"}})),
        _ => {}
    }
    value
}

fn translate_params(fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
    fields.string(PREVIOUS_RESPONSE_ID)?;
    fields.object("metadata")?;
    chat.set_from("max_tokens", fields, "max_output_tokens");

    translate_configuration(fields, chat)?;
    if let Some(options) = fields.object("prompt_cache_options")?.as_mut() {
        reject_field(options, "prewarm", "; send `max_output_tokens: 1`")?;
    }
    Ok(())
}

fn take_include(fields: &mut FieldReader) -> Result<Vec<&'static str>> {
    let recognize = |(index, value): (usize, Value)| {
        let known = [INCLUDE_LOGPROBS, INCLUDE_OPAQUE_REASONING].into_iter();
        let name = known.chain(INCLUDED_ANYWAY).find(|name| value == *name);
        name.ok_or_else(|| {
            let rule = format!("is unknown; use {INCLUDE_LOGPROBS} or {INCLUDE_OPAQUE_REASONING}");
            invalid_value(format!("include[{index}]"), rule)
        })
    };
    let values = fields.list("include")?.unwrap_or_default();
    values.into_iter().enumerate().map(recognize).collect()
}
