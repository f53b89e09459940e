//! Parses one line of an input file. I/O-free.
//!
//! Only what concerns the batch is checked here. The line's route checks the rest of its body, and a
//! fault there fails only that line.

use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use super::lines::{Line, Unreadable};
use crate::batch::{Endpoint, InputError};

/// Bounds the IDs of a whole file in memory.
const MAX_CUSTOM_ID_BYTES: usize = 512;

type Field<'a> = Option<&'a RawValue>;

#[derive(Deserialize)]
struct Envelope<'a> {
    #[serde(borrow)]
    custom_id: Field<'a>,
    #[serde(borrow)]
    method: Field<'a>,
    #[serde(borrow)]
    url: Field<'a>,
    #[serde(borrow)]
    body: Field<'a>,
}

#[derive(Deserialize)]
#[serde(bound(deserialize = "'de: 'a"))]
struct BodyFields<'a> {
    model: Field<'a>,
    stream: Field<'a>,
    background: Field<'a>,
    store: Field<'a>,
    tools: Field<'a>,
    instructions: Field<'a>,
    messages: Field<'a>,
    prompt: Field<'a>,
    input: Field<'a>,
}

/// A valid line.
pub(crate) struct Request<'a> {
    pub(crate) custom_id: String,
    pub(crate) model: String,
    endpoint: Endpoint,
    body: &'a str,
    fields: BodyFields<'a>,
}

impl InputError {
    pub(crate) fn new(code: &str, param: Option<&str>, message: impl Into<String>) -> Self {
        Self {
            code: code.to_owned(),
            message: message.into(),
            param: param.map(str::to_owned),
            line: None,
        }
    }
}

impl<'a> Request<'a> {
    pub(crate) fn parse(line: Line<'a>, endpoint: Endpoint) -> Result<Self, InputError> {
        let envelope: Envelope<'_> = parse_object(line.text.map_err(unreadable)?, None)?;
        let custom_id = required_string(envelope.custom_id, "custom_id")?;
        if custom_id.len() > MAX_CUSTOM_ID_BYTES {
            let rule = format!("must have at most {MAX_CUSTOM_ID_BYTES} bytes");
            return Err(invalid("custom_id", &rule));
        }
        if !required_string(envelope.method, "method")?.eq_ignore_ascii_case("POST") {
            return Err(invalid("method", "must be \"POST\""));
        }
        let url = required_string(envelope.url, "url")?.parse::<Endpoint>();
        if url != Ok(endpoint) {
            let message = match url {
                Ok(_) => format!(
                    "`url` must be the batch's endpoint, \"{endpoint}\"; use one batch for each URL"
                ),
                Err(_) => format!(
                    "`url` must be one of {}",
                    <Endpoint as strum::VariantNames>::VARIANTS.join(", ")
                ),
            };
            return Err(InputError::new("url_mismatch", Some("url"), message));
        }

        let body = envelope.body.ok_or_else(|| missing("body"))?.get();
        let fields: BodyFields<'_> = parse_object(body, Some("body"))?;
        for (param, value) in [
            ("body.stream", fields.stream),
            ("body.background", fields.background),
        ] {
            if value.is_some_and(|value| value.get() != "false") {
                return Err(invalid(param, "must be false or absent in a batch"));
            }
        }

        Ok(Self {
            custom_id,
            model: required_string(fields.model, "body.model")?,
            endpoint,
            body,
            fields,
        })
    }

    /// Returns the body to send. A response is stored only if its line asks for that, because a large
    /// batch would evict its tenant's conversations from the store.
    pub(crate) fn body(&self) -> Bytes {
        match self.body.strip_suffix('}') {
            Some(members)
                if self.endpoint == Endpoint::Responses && self.fields.store.is_none() =>
            {
                format!(r#"{members},"store":false}}"#).into()
            }
            _ => Bytes::copy_from_slice(self.body.as_bytes()),
        }
    }

    /// Iterates over the JSON of the fields that make up the prompt, in the order of most templates.
    pub(crate) fn prompt_parts(&self) -> impl Iterator<Item = &'a str> {
        let fields = &self.fields;
        let parts = [
            fields.tools,
            fields.instructions,
            fields.messages,
            fields.prompt,
            fields.input,
        ];
        parts.into_iter().flatten().map(RawValue::get)
    }

    /// Returns the number of texts to embed. A list of numbers is the tokens of one.
    pub(crate) fn num_embedding_inputs(&self) -> usize {
        let input = self.fields.input.map_or("", RawValue::get);
        let items = input.strip_prefix('[').map(str::trim_start);
        match items.filter(|items| items.starts_with(['"', '[', '{'])) {
            Some(_) => serde_json::from_str(input).map_or(1, |items: Vec<IgnoredAny>| items.len()),
            None => 1,
        }
    }
}

/// `param` is `None` for a whole line.
fn parse_object<'a, T: Deserialize<'a>>(
    text: &'a str,
    param: Option<&str>,
) -> Result<T, InputError> {
    let reason = match serde_json::from_str(text) {
        // Serde would also read a struct from an array.
        Ok(object) if text.starts_with('{') => return Ok(object),
        Err(error) if text.starts_with('{') => {
            // Its position counts within `text`, so it is always in line 1.
            format!(" ({error})").replace(" at line 1 column", " at column")
        }
        _ => String::new(),
    };
    Err(match param {
        Some(param) => invalid(param, &format!("must be a JSON object{reason}")),
        None => {
            let message = format!(
                "the line is not a JSON object{reason}; write one request per line, in UTF-8, without an array around them"
            );
            InputError::new("invalid_json_line", None, message)
        }
    })
}

fn required_string(value: Field<'_>, param: &str) -> Result<String, InputError> {
    let value = value.ok_or_else(|| missing(param))?;
    serde_json::from_str(value.get()).map_err(|_| invalid(param, "must be a string"))
}

fn missing(param: &str) -> InputError {
    let message = format!("`{param}` is required");
    InputError::new("missing_required_parameter", Some(param), message)
}

fn invalid(param: &str, rule: &str) -> InputError {
    InputError::new("invalid_value", Some(param), format!("`{param}` {rule}"))
}

fn unreadable(fault: Unreadable) -> InputError {
    let message = match fault {
        Unreadable::NotText => {
            "the line is not valid UTF-8; save the file in that encoding, and without compression"
                .to_owned()
        }
        Unreadable::TooLong(limit) => {
            format!(
                "the line is longer than {limit} bytes (--max-body-size); write each request on a line of its own"
            )
        }
    };
    InputError::new("invalid_json_line", None, message)
}
