//! Hugging Face-compatible chat template rendering.
//!
//! Jinja with `trim_blocks`, `lstrip_blocks`, Python string methods, `raise_exception`,
//! `strftime_now` and a `tojson` that matches `json.dumps`. Templates can access only their
//! arguments.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use itertools::Itertools;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{Environment, Error, ErrorKind, State, Value, context};
use serde_json::json;

use super::python_compat::{JsonStyle, json_dumps, python_str, strftime};
use super::{Conversation, PromptEnd, PromptError};
use crate::Limits;

const TEMPLATE_NAME: &str = "chat";

/// Widest indentation that `tojson` writes. MiniJinja's instruction budget cannot bound this,
/// because it is charged only after a filter has allocated its result.
const MAX_INDENT: usize = 16;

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
            output_bytes: 2 * limits.max_body_size + (1 << 20),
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

/// A compiled chat template.
#[derive(Debug)]
pub struct ChatTemplate {
    environment: Environment<'static>,
    bos_token: Option<String>,
    eos_token: Option<String>,
    supports_developer_role: bool,
    max_output_bytes: usize,
    has_hit_limit: AtomicBool,
}

impl ChatTemplate {
    /// Compiles a template.
    pub fn new(
        source: &str,
        bos_token: Option<&str>,
        eos_token: Option<&str>,
        limits: TemplateLimits,
    ) -> Result<Self, PromptError> {
        let mut environment = Environment::new();
        environment.set_fuel(Some(limits.fuel));
        // Debug mode copies the conversation into every error.
        environment.set_debug(false);
        let syntax = SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build();
        environment.set_syntax(syntax.map_err(PromptError::invalid_template)?);
        environment
            .set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.set_formatter(|out, _state, value| match value.as_str() {
            Some(text) => Ok(out.write_str(text)?),
            None => Ok(out.write_str(&python_str(value))?),
        });
        environment.add_filter("tojson", tojson);
        environment.add_function("raise_exception", raise_exception);
        environment.add_function("strftime_now", strftime_now);
        environment
            .add_template_owned(TEMPLATE_NAME, without_generation_tags(source))
            .map_err(PromptError::invalid_template)?;
        Ok(Self {
            environment,
            bos_token: bos_token.map(str::to_owned),
            eos_token: eos_token.map(str::to_owned),
            supports_developer_role: source.contains("developer"),
            max_output_bytes: limits.output_bytes,
            has_hit_limit: AtomicBool::new(false),
        })
    }

    /// Whether the template mentions the `developer` role.
    pub fn supports_developer_role(&self) -> bool {
        self.supports_developer_role
    }

    /// Renders a conversation. `unix_s` is the time that `strftime_now` formats, in UTC.
    pub fn render(&self, conversation: &Conversation, unix_s: i64) -> Result<String, PromptError> {
        let template = self.environment.get_template(TEMPLATE_NAME);
        let template = template.map_err(PromptError::invalid_template)?;
        let Conversation {
            messages,
            tools,
            template_kwargs,
            end,
        } = conversation;
        let context = context! {
            messages => Value::from(Serde(messages)),
            add_generation_prompt => *end == PromptEnd::GenerationPrompt,
            bos_token => self.bos_token.as_deref().unwrap_or(""),
            eos_token => self.eos_token.as_deref().unwrap_or(""),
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
            ErrorKind::WriteFailure => "output limit (derived from --max-body-size)",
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

fn raise_exception(message: String) -> Result<Value, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message))
}

fn strftime_now(state: &State, format: String) -> String {
    let now = state
        .lookup("unix_s_now")
        .and_then(|value| i64::try_from(value).ok());
    strftime(now.unwrap_or(0), &format)
}

fn tojson(value: Value, indent: Option<usize>, kwargs: Kwargs) -> Result<Value, Error> {
    let indent = kwargs.get::<Option<usize>>("indent")?.or(indent);
    let style = JsonStyle {
        indent: indent.map(|indent| indent.min(MAX_INDENT)),
        sort_keys: kwargs.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
        ensure_ascii: kwargs.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false),
        separators: kwargs
            .get::<Option<Vec<String>>>("separators")?
            .and_then(|pair| pair.into_iter().next_tuple()),
    };
    kwargs.assert_all_used()?;
    Ok(Value::from_safe_string(json_dumps(&value, &style)))
}

/// Replaces the training-only `{% generation %}` blocks with `{% if true %}`.
fn without_generation_tags(source: &str) -> String {
    if !source.contains("generation") {
        return source.to_owned();
    }
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(start) = rest.find("{%") {
        let Some(len) = rest[start..].find("%}") else {
            break;
        };
        let tag = &rest[start + 2..start + len];
        let inner = tag.trim_matches(['-', '+', ' ', '\n', '\t']);
        let replacement = match inner {
            "generation" => tag.replace(inner, "if true"),
            "endgeneration" => tag.replace(inner, "endif"),
            _ => tag.to_owned(),
        };
        out.push_str(&rest[..start + 2]);
        out.push_str(&replacement);
        out.push_str("%}");
        rest = &rest[start + len + 2..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests;
