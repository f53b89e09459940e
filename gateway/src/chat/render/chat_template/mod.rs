//! Hugging Face-compatible chat template rendering.
//!
//! Jinja with `trim_blocks`, `lstrip_blocks`, Python string methods, `raise_exception`,
//! `strftime_now` and a `tojson` that matches `json.dumps`. Templates can access only their
//! arguments.

pub(crate) mod history_rules;
mod jinja2;
mod message_format;
pub mod python_compat;
mod python_methods;
pub mod render_tool_calls;
mod sandbox;
mod source_limits;
pub mod template_capabilities;
mod text_parts;

use itertools::Itertools;
use minijinja::value::Serde;
use minijinja::{Environment, Error, ErrorKind, Value, context};
use serde_json::json;
use starling_protocol::tokenizer::TokenizerBundle;

use self::message_format::{MessageFormat, PROBE_TEXT, has_literal};
use self::sandbox::Program;
pub use self::sandbox::STACK_BYTES;
use super::{Conversation, PromptEnd, PromptError, WorkBudget};
use crate::Limits;
use crate::limits::MAX_TEXT_BYTES;

/// The rest of a larger body is media, which no template receives.
const MAX_OUTPUT_BYTES: usize = 2 * MAX_TEXT_BYTES + (1 << 20);
/// Loading a model renders dozens of short conversations, which take a few thousand units each.
const MAX_PROBE_FUEL: u64 = 200_000;
/// The roles that the gateway adapts to each template.
const STANDARD_ROLES: [&str; 5] = ["system", "developer", "user", "assistant", "tool"];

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
            output_bytes: MAX_OUTPUT_BYTES.min(2 * limits.max_body_size + (1 << 20)),
        }
    }
}

impl Default for TemplateLimits {
    fn default() -> Self {
        Self::from(&Limits::default())
    }
}

/// One template of a model.
#[derive(Debug)]
struct Variant {
    program: Program,
    format: MessageFormat,
    source: String,
}

/// Renders the programs of one model.
#[derive(Debug, Clone)]
struct Renderer {
    environment: Environment<'static>,
    max_output_bytes: usize,
}

/// A model's compiled chat templates.
#[derive(Debug)]
pub struct ChatTemplate {
    renderer: Renderer,
    default: Variant,
    /// Replaces `default` for conversations with tools.
    tool_use: Option<Variant>,
    probe_renderer: Renderer,
    /// The budget of the job that loads the model.
    probe_budget: WorkBudget,
}

impl ChatTemplate {
    /// Compiles a model's templates, if it has any. `budget` also covers the probes.
    pub fn from_bundle(
        bundle: &TokenizerBundle,
        limits: TemplateLimits,
        budget: &WorkBudget,
    ) -> Result<Option<Self>, PromptError> {
        let source = bundle.chat_template.as_ref();
        source
            .map(|source| Self::compile(source, bundle, limits, budget))
            .transpose()
    }

    /// Checks that a model's templates compile and accept a simple conversation. A model without a
    /// template passes.
    pub fn validate(bundle: &TokenizerBundle) -> Result<(), PromptError> {
        let budget = WorkBudget::default();
        let Some(template) = Self::from_bundle(bundle, TemplateLimits::default(), &budget)? else {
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
            template.render_probe(&conversation)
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
        budget: &WorkBudget,
    ) -> Result<Self, PromptError> {
        let mut environment = jinja2::environment().map_err(PromptError::invalid_template)?;
        sandbox::set_fuel(&mut environment, limits.fuel);
        for (name, text) in bundle.token_variables() {
            environment.add_global(name.to_owned(), text);
        }

        let renderer = Renderer {
            environment,
            max_output_bytes: limits.output_bytes,
        };
        let mut probe_renderer = renderer.clone();
        let probe_fuel = limits.fuel.min(MAX_PROBE_FUEL);
        sandbox::set_fuel(&mut probe_renderer.environment, probe_fuel);

        let compile = |source| probe_renderer.compile(source, budget);
        Ok(Self {
            default: compile(source)?,
            tool_use: bundle
                .tool_chat_template
                .as_deref()
                .map(compile)
                .transpose()?,
            probe_budget: budget.clone(),
            probe_renderer,
            renderer,
        })
    }

    fn select(&self, conversation: &Conversation) -> &Variant {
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

    /// Rejects a role whose messages the template would omit. A role that the template names is
    /// accepted anyway, because it may be a switch, like Granite's `control`.
    pub fn check_roles(
        &self,
        conversation: &Conversation,
        budget: &WorkBudget,
    ) -> Result<(), PromptError> {
        let Variant {
            program,
            format,
            source,
        } = self.select(conversation);
        let messages = conversation.messages.iter();
        let roles = messages.filter_map(|message| message["role"].as_str());

        for role in roles.filter(|role| !STANDARD_ROLES.contains(role)).unique() {
            budget.check()?;
            let probe = Conversation {
                messages: vec![
                    json!({"role": "user", "content": "text"}),
                    json!({"role": role, "content": PROBE_TEXT}),
                ],
                ..Conversation::default()
            };
            let prompt = self.renderer.render(program, format, &probe, 0, budget);
            if prompt.is_ok_and(|text| !text.contains(PROBE_TEXT)) && !has_literal(source, role) {
                let known = STANDARD_ROLES.join(", ");
                let reason = format!("it does not know the role {role:?}; use one of {known}");
                return Err(PromptError::Rejected(reason));
            }
        }
        Ok(())
    }

    /// Renders a conversation. `unix_s` is the time that `strftime_now` formats, in UTC.
    pub fn render(
        &self,
        conversation: &Conversation,
        unix_s: i64,
        budget: &WorkBudget,
    ) -> Result<String, PromptError> {
        let Variant {
            program, format, ..
        } = self.select(conversation);
        self.renderer
            .render(program, format, conversation, unix_s, budget)
    }

    /// Renders a conversation that tests the template while the model loads.
    pub(super) fn render_probe(&self, conversation: &Conversation) -> Result<String, PromptError> {
        let Variant {
            program, format, ..
        } = self.select(conversation);
        self.probe_renderer
            .render(program, format, conversation, 0, &self.probe_budget)
    }
}

impl Renderer {
    fn compile(&self, source: &str, budget: &WorkBudget) -> Result<Variant, PromptError> {
        let program = Program::compile(&self.environment, &jinja2::translate(source));
        let program = program.map_err(PromptError::invalid_template)?;
        let format = MessageFormat::detect(source, |format, messages| {
            let probe = Conversation {
                messages,
                ..Conversation::default()
            };
            self.render(&program, format, &probe, 0, budget).ok()
        });
        Ok(Variant {
            program,
            format,
            source: source.to_owned(),
        })
    }

    fn render(
        &self,
        program: &Program,
        format: &MessageFormat,
        conversation: &Conversation,
        unix_s: i64,
        budget: &WorkBudget,
    ) -> Result<String, PromptError> {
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

        let rendered = program.render(&self.environment, context, budget);
        budget.check()?;
        let rendered = rendered.map_err(|error| to_prompt_error(&error))?;
        if rendered.len() > self.max_output_bytes {
            return Err(to_prompt_error(&ErrorKind::WriteFailure.into()));
        }
        end.cut(rendered)
    }
}

fn to_prompt_error(error: &Error) -> PromptError {
    PromptError::TemplateLimit(match error.kind() {
        ErrorKind::OutOfFuel => "fuel limit (--template-fuel)",
        ErrorKind::WriteFailure => "output limit (derived from --max-body-size, at most 17 MiB)",
        _ => return PromptError::Rejected(error_message(error)),
    })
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
