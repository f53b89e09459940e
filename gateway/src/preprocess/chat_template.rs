//! Hugging Face-compatible chat template rendering.
//!
//! Jinja with `trim_blocks`, `lstrip_blocks`, Python string methods, `raise_exception`,
//! `strftime_now` and a `tojson` that matches `json.dumps`. Templates can access only their
//! arguments.

mod jinja2;
mod message_format;
mod python_methods;
mod text_parts;

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use minijinja::value::Serde;
use minijinja::{Environment, Error, ErrorKind, Value, context};
use serde_json::json;
use starling_protocol::tokenizer::TokenizerBundle;

use self::message_format::MessageFormat;
use super::{Conversation, PromptEnd, PromptError};
use crate::Limits;
use crate::limits::MAX_TEXT_BYTES;

const DEFAULT_TEMPLATE: &str = "default";
const TOOL_TEMPLATE: &str = "tool_use";

/// Bounds on one rendering.
#[derive(Debug, Clone, Copy)]
pub struct TemplateLimits {
    /// Instruction budget (MiniJinja fuel): one unit per instruction or per 64 bytes processed.
    pub fuel: u64,
    /// Maximum size of the rendered text in bytes.
    pub output_bytes: usize,
}

impl From<&Limits> for TemplateLimits {
    fn from(limits: &Limits) -> Self {
        Self {
            fuel: limits.template_fuel,
            // The rest of a larger body is media, which no template receives.
            output_bytes: 2 * limits.max_body_size.min(MAX_TEXT_BYTES) + (1 << 20),
        }
    }
}

impl Default for TemplateLimits {
    fn default() -> Self {
        Self::from(&Limits::default())
    }
}

/// A buffer that fails writes beyond `limit` bytes.
struct BoundedOutput {
    bytes: Vec<u8>,
    limit: usize,
}

impl io::Write for BoundedOutput {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + data.len() > self.limit {
            return Err(io::ErrorKind::QuotaExceeded.into());
        }
        self.bytes.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One template of an environment.
#[derive(Debug)]
struct NamedTemplate {
    name: &'static str,
    format: MessageFormat,
}

/// A model's compiled chat templates.
#[derive(Debug)]
pub struct ChatTemplate {
    environment: Environment<'static>,
    default: NamedTemplate,
    /// Replaces `default` for conversations with tools.
    tool_use: Option<NamedTemplate>,
    max_output_bytes: usize,
    has_hit_limit: AtomicBool,
}

impl ChatTemplate {
    /// Compiles a model's templates, if it has any.
    pub fn from_bundle(
        bundle: &TokenizerBundle,
        limits: TemplateLimits,
    ) -> Result<Option<Self>, PromptError> {
        let source = bundle.chat_template.as_ref();
        source
            .map(|source| Self::compile(source, bundle, limits))
            .transpose()
    }

    /// Checks that a model's templates compile and accept a simple conversation. A model without a
    /// template passes.
    pub fn validate(bundle: &TokenizerBundle) -> Result<(), PromptError> {
        let Some(template) = Self::from_bundle(bundle, TemplateLimits::default())? else {
            return Ok(());
        };
        let render = |roles: &[&str]| {
            let messages = roles
                .iter()
                .map(|role| json!({"role": role, "content": "Hello"}));
            let conversation = Conversation {
                messages: messages.collect(),
                ..Conversation::default()
            };
            template.render(&conversation, 0)
        };
        match render(&["system", "user"]).or_else(|_| render(&["user"])) {
            Err(PromptError::Rejected(reason)) => Err(PromptError::invalid_template(reason)),
            // Exceeding a rendering limit is not an error here, because each gateway sets its own.
            _ => Ok(()),
        }
    }

    fn compile(
        source: &str,
        bundle: &TokenizerBundle,
        limits: TemplateLimits,
    ) -> Result<Self, PromptError> {
        let mut environment = jinja2::environment().map_err(PromptError::invalid_template)?;
        environment.set_fuel(Some(limits.fuel));
        for (name, text) in bundle.token_variables() {
            environment.add_global(name.to_owned(), text);
        }

        let mut compiled = Self {
            environment,
            default: NamedTemplate {
                name: DEFAULT_TEMPLATE,
                format: MessageFormat::default(),
            },
            tool_use: None,
            max_output_bytes: limits.output_bytes,
            has_hit_limit: AtomicBool::new(false),
        };

        compiled.default = compiled.add_template(DEFAULT_TEMPLATE, source)?;
        if let Some(source) = &bundle.tool_chat_template {
            compiled.tool_use = Some(compiled.add_template(TOOL_TEMPLATE, source)?);
        }
        Ok(compiled)
    }

    fn add_template(
        &mut self,
        name: &'static str,
        source: &str,
    ) -> Result<NamedTemplate, PromptError> {
        self.environment
            .add_template_owned(name, jinja2::translate(source))
            .map_err(PromptError::invalid_template)?;
        let format = MessageFormat::detect(source, |format, messages| {
            let probe = Conversation {
                messages,
                ..Conversation::default()
            };
            self.render_named(name, format, &probe, 0).ok()
        });
        Ok(NamedTemplate { name, format })
    }

    fn select(&self, conversation: &Conversation) -> &NamedTemplate {
        match &self.tool_use {
            Some(template) if !conversation.tools.is_empty() => template,
            _ => &self.default,
        }
    }

    /// Joins adjacent text parts as the template would. Content without media becomes a string.
    pub fn join_text_parts(&self, conversation: &mut Conversation) {
        self.select(conversation)
            .format
            .join_text_parts(&mut conversation.messages);
    }

    /// Converts `developer` messages to a form that the template renders.
    pub fn adapt_roles(&self, conversation: &mut Conversation) {
        self.select(conversation)
            .format
            .adapt_roles(&mut conversation.messages);
    }

    /// Renders a conversation. `unix_s` is the time that `strftime_now` formats, in UTC.
    pub fn render(&self, conversation: &Conversation, unix_s: i64) -> Result<String, PromptError> {
        let template = self.select(conversation);
        self.render_named(template.name, &template.format, conversation, unix_s)
    }

    fn render_named(
        &self,
        name: &str,
        format: &MessageFormat,
        conversation: &Conversation,
        unix_s: i64,
    ) -> Result<String, PromptError> {
        let template = self.environment.get_template(name);
        let template = template.map_err(PromptError::invalid_template)?;

        let Conversation {
            messages,
            tools,
            template_kwargs,
            end,
        } = conversation;
        let context = context! {
            messages => Value::from_iter(messages.iter().map(|message| format.to_value(message))),
            add_generation_prompt => *end == PromptEnd::GenerationPrompt,
            tools => if tools.is_empty() { Value::from(()) } else { Value::from(Serde(tools)) },
            documents => Value::from(Serde(&template_kwargs["documents"])),
            unix_s_now => unix_s,
            ..if template_kwargs.is_null() { Value::from(Serde(json!({}))) } else { Value::from(Serde(template_kwargs)) }
        };

        let mut output = BoundedOutput {
            bytes: Vec::with_capacity(1024),
            limit: self.max_output_bytes,
        };
        template
            .render_captured_to(context, &mut output)
            .map_err(|error| self.to_prompt_error(&error))?;
        let rendered = String::from_utf8(output.bytes);
        end.cut(rendered.map_err(|error| PromptError::Rejected(error.to_string()))?)
    }

    /// Whether any rendering has exceeded the [`TemplateLimits`].
    pub fn has_hit_limit(&self) -> bool {
        self.has_hit_limit.load(Ordering::Relaxed)
    }

    fn to_prompt_error(&self, error: &Error) -> PromptError {
        let limit = match error.kind() {
            ErrorKind::OutOfFuel => "fuel limit (--template-fuel)",
            ErrorKind::WriteFailure => {
                "output limit (derived from --max-body-size, at most 17 MiB)"
            }
            _ => return PromptError::Rejected(error_message(error)),
        };
        self.has_hit_limit.store(true, Ordering::Relaxed);
        PromptError::TemplateLimit(limit)
    }
}

/// Formats a template error without its source location, since the client cannot see the template.
fn error_message(error: &Error) -> String {
    error.detail().map_or_else(
        || error.kind().to_string(),
        |detail| format!("{detail:.1000}"),
    )
}

#[cfg(test)]
mod tests;
