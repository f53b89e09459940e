//! Chat templates, rendered as Hugging Face renders them.
//!
//! Jinja with `trim_blocks` and `lstrip_blocks`, Python's string methods, `raise_exception`, `strftime_now` and
//! a `tojson` that writes like `json.dumps`. A template cannot reach anything but its arguments.

use std::io;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use minijinja::Environment;
use minijinja::Error;
use minijinja::ErrorKind;
use minijinja::State;
use minijinja::Value;
use minijinja::context;
use minijinja::syntax::SyntaxConfig;
use minijinja::value::Kwargs;
use minijinja::value::Serde;
use serde_json::json;

use crate::Limits;
use super::Conversation;
use super::PromptError;
use super::python_compat::JsonStyle;
use super::python_compat::json_dumps;
use super::python_compat::strftime;
use super::python_compat::text_of;

/// The name of the one template in its environment.
const NAME: &str = "chat";

/// Widest indentation that `tojson` writes. Fuel is charged only after a filter has allocated its result.
const INDENT_MAX: usize = 16;

/// Bounds on one rendering.
#[derive(Debug, Clone, Copy)]
pub struct TemplateLimits {
    /// One unit per instruction or per 64 bytes processed.
    pub fuel: u64,
    /// Bytes of rendered text.
    pub output_bytes: usize,
}

impl From<&Limits> for TemplateLimits {
    fn from(limits: &Limits) -> Self {
        Self { fuel: limits.template_fuel, output_bytes: 2 * limits.body_size_max + (1 << 20) }
    }
}

impl Default for TemplateLimits {
    fn default() -> Self {
        Self::from(&Limits::default())
    }
}

/// A buffer that refuses to grow beyond `limit` bytes.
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
    knows_developer: bool,
    output_bytes_max: usize,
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
        let bad = |error: Error| PromptError::Model { part: "chat template", reason: error.to_string() };
        environment.set_syntax(SyntaxConfig::builder().trim_blocks(true).lstrip_blocks(true).build().map_err(bad)?);
        environment.set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.set_formatter(|out, _state, value| match value.as_str() {
            Some(text) => Ok(out.write_str(text)?),
            None => Ok(out.write_str(&text_of(value))?),
        });
        environment.add_filter("tojson", tojson);
        environment.add_function("raise_exception", raise_exception);
        environment.add_function("strftime_now", strftime_now);
        environment.add_template_owned(NAME, without_generation_tags(source)).map_err(bad)?;
        Ok(Self {
            environment,
            bos_token: bos_token.map(str::to_owned),
            eos_token: eos_token.map(str::to_owned),
            knows_developer: source.contains("developer"),
            output_bytes_max: limits.output_bytes,
            has_hit_limit: AtomicBool::new(false),
        })
    }

    /// True when it has a word for the role `developer`; otherwise that role is the system's.
    #[must_use]
    pub fn knows_developer(&self) -> bool {
        self.knows_developer
    }

    /// Renders a conversation and opens the assistant's turn. `unix_s` is the time that `strftime_now` shows, in UTC.
    pub fn render(&self, conversation: &Conversation, unix_s: i64) -> Result<String, PromptError> {
        let template = self
            .environment
            .get_template(NAME)
            .map_err(|error| PromptError::Model { part: "chat template", reason: error.to_string() })?;
        let Conversation { messages, tools, variables } = conversation;
        let context = context! {
            messages => Value::from(Serde(messages)),
            add_generation_prompt => true,
            bos_token => self.bos_token.as_deref().unwrap_or(""),
            eos_token => self.eos_token.as_deref().unwrap_or(""),
            tools => if tools.is_empty() { Value::from(()) } else { Value::from(Serde(tools)) },
            documents => (),
            unix_s_now => unix_s,
            ..if variables.is_null() { Value::from(Serde(json!({}))) } else { Value::from(Serde(variables)) }
        };
        let mut output = BoundedOutput { bytes: Vec::with_capacity(1024), limit: self.output_bytes_max };
        template.render_captured_to(context, &mut output).map_err(|error| self.classify(&error))?;
        String::from_utf8(output.bytes).map_err(|error| PromptError::Refused(error.to_string()))
    }

    /// Whether any rendering has exceeded the [`TemplateLimits`].
    #[must_use]
    pub fn has_hit_limit(&self) -> bool {
        self.has_hit_limit.load(Ordering::Relaxed)
    }

    fn classify(&self, error: &Error) -> PromptError {
        let limit = match error.kind() {
            ErrorKind::OutOfFuel => "fuel limit (--template-fuel)",
            ErrorKind::WriteFailure => "output limit (derived from --max-body-size)",
            _ => return PromptError::Refused(reason(error)),
        };
        self.has_hit_limit.store(true, Ordering::Relaxed);
        PromptError::TemplateLimit(limit)
    }
}

/// The sentence of an error, without the place in a template that the client cannot see.
fn reason(error: &Error) -> String {
    error.detail().map_or_else(|| error.kind().to_string(), |detail| format!("{detail:.1000}"))
}

fn raise_exception(message: String) -> Result<Value, Error> {
    Err(Error::new(ErrorKind::InvalidOperation, message))
}

fn strftime_now(state: &State, format: String) -> String {
    let now = state.lookup("unix_s_now").and_then(|value| i64::try_from(value).ok());
    strftime(now.unwrap_or(0), &format)
}

fn tojson(value: Value, indent: Option<usize>, kwargs: Kwargs) -> Result<Value, Error> {
    let style = JsonStyle {
        indent: kwargs.get::<Option<usize>>("indent")?.or(indent).map(|indent| indent.min(INDENT_MAX)),
        sort_keys: kwargs.get::<Option<bool>>("sort_keys")?.unwrap_or(false),
        ensure_ascii: kwargs.get::<Option<bool>>("ensure_ascii")?.unwrap_or(false),
        separators: kwargs.get::<Option<Vec<String>>>("separators")?.and_then(|pair| {
            let mut parts = pair.into_iter();
            Some((parts.next()?, parts.next()?))
        }),
    };
    kwargs.assert_all_used()?;
    Ok(Value::from_safe_string(json_dumps(&value, &style)))
}

/// Training marks (`{% generation %}`) say nothing at inference: they become blocks that are always shown.
fn without_generation_tags(source: &str) -> String {
    if !source.contains("generation") {
        return source.to_owned();
    }
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    while let Some(start) = rest.find("{%") {
        let Some(len) = rest[start..].find("%}") else { break };
        let tag = &rest[start + 2..start + len];
        let inner = tag.trim_matches(['-', '+', ' ', '\n', '\t']);
        let new = match inner {
            "generation" => tag.replace(inner, "if true"),
            "endgeneration" => tag.replace(inner, "endif"),
            _ => tag.to_owned(),
        };
        out.push_str(&rest[..start + 2]);
        out.push_str(&new);
        out.push_str("%}");
        rest = &rest[start + len + 2..];
    }
    out.push_str(rest);
    out
}

#[cfg(test)]
mod tests;
