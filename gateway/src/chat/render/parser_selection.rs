//! Selects a model's output parsers: by its workers' settings, else by the gateway's, else by its
//! chat template.

use std::str::FromStr;

use starling_protocol::tokenizer::TokenizerBundle;

use super::{PromptEnd, PromptError};
use crate::ParserChoice;
use crate::chat::parse::reasoning_parser::{ReasoningConfig, ReasoningFormat};
use crate::chat::parse::tool_parsers::ToolFormat;

/// The configured and detected output formats of one model.
#[derive(Debug)]
pub struct ParserSelection {
    tool_parser: ParserChoice<ToolFormat>,
    reasoning_parser: ParserChoice<ReasoningFormat>,
    detected_tools: Option<ToolFormat>,
    detected_reasoning: ReasoningFormat,
    /// The chat template shows reasoning in a format that no parser supports.
    has_unknown_reasoning: bool,
}

impl ParserSelection {
    pub(super) fn new(
        bundle: &TokenizerBundle,
        detected_tools: Option<ToolFormat>,
    ) -> Result<Self, PromptError> {
        let sources = || {
            bundle
                .chat_template
                .iter()
                .chain(&bundle.tool_chat_template)
        };

        let detected_reasoning =
            sources().find_map(|source| ReasoningFormat::from_template(source));
        let unknown_marker = sources()
            .filter(|_| detected_reasoning.is_none())
            .find_map(|source| find_reasoning_marker(source));
        if let Some(marker) = unknown_marker
            && bundle.reasoning_parser.is_none()
        {
            tracing::warn!(
                marker,
                "a chat template has an unknown reasoning format; the engine parses \
                 chats with --processing auto, and they otherwise need --reasoning-parser to keep \
                 reasoning out of the content"
            );
        }

        Ok(Self {
            tool_parser: parse_choice("--tool-call-parser", bundle.tool_parser.as_deref())?,
            reasoning_parser: parse_choice(
                "--reasoning-parser",
                bundle.reasoning_parser.as_deref(),
            )?,
            detected_tools,
            detected_reasoning: detected_reasoning.unwrap_or(ReasoningFormat::LeadingThink),
            has_unknown_reasoning: unknown_marker.is_some(),
        })
    }

    /// Whether the model reasons in a format that is neither detected nor configured. `default` is
    /// the gateway's setting.
    pub fn lacks_reasoning_parser(&self, default: ParserChoice<ReasoningFormat>) -> bool {
        self.has_unknown_reasoning && self.reasoning_parser.or(default) == ParserChoice::Auto
    }

    /// Returns the setting that parses only reasoning which the chat template shows. An engine
    /// without a reasoning parser leaves any other in the content.
    pub fn evident_reasoning(&self) -> ParserChoice<ReasoningFormat> {
        match self.detected_reasoning {
            ReasoningFormat::LeadingThink if !self.has_unknown_reasoning => ParserChoice::None,
            _ => ParserChoice::Auto,
        }
    }

    /// Returns the tool call format, or `None` if parsing is disabled. `default` is the gateway's
    /// setting.
    ///
    /// # Errors
    /// Returns [`PromptError::UnsupportedToolFormat`] if no format is configured or detected.
    pub fn tool_format(
        &self,
        default: ParserChoice<ToolFormat>,
    ) -> Result<Option<ToolFormat>, PromptError> {
        use ToolFormat::{Glm45, Glm47, Mistral, MistralNemo};
        match (self.tool_parser.or(default), self.detected_tools) {
            (ParserChoice::Auto, None) => Err(PromptError::UnsupportedToolFormat),
            // These parser names each cover two formats, but a forced call must use the format of
            // the chat template.
            (ParserChoice::Fixed(Mistral), Some(MistralNemo))
            | (ParserChoice::Fixed(Glm45 | Glm47), Some(Glm45 | Glm47)) => Ok(self.detected_tools),
            (choice, detected) => Ok(choice.resolve(detected)),
        }
    }

    /// Returns the format in which the model is asked to write calls, even if `parsed` is `None`.
    pub fn prompt_tool_format(&self, parsed: Option<ToolFormat>) -> ToolFormat {
        parsed.or(self.detected_tools).unwrap_or(ToolFormat::Hermes)
    }

    /// Returns the reasoning parser for a prompt, or `None` if parsing is disabled. `default` is the
    /// gateway's setting.
    pub fn reasoning_config(
        &self,
        default: ParserChoice<ReasoningFormat>,
        prompt_suffix: &str,
        prompt_end: PromptEnd,
    ) -> Option<ReasoningConfig> {
        use ReasoningFormat::{DeepseekR1, Granite, Granite32, Qwen3};
        let choice = self.reasoning_parser.or(default);
        let format = match choice.resolve(Some(self.detected_reasoning))? {
            Granite if self.detected_reasoning == Granite32 => Granite32,
            // A continued message does not start with implicit reasoning.
            DeepseekR1 if prompt_end == PromptEnd::OpenMessage => Qwen3,
            format => format,
        };
        let [open_tag, close_tag] = format.tags();
        let continues_reasoning = prompt_end == PromptEnd::OpenMessage
            && prompt_suffix.trim_start().starts_with(open_tag)
            && !prompt_suffix.contains(close_tag);
        Some(ReasoningConfig {
            format,
            starts_in_reasoning: continues_reasoning || format.starts_in_reasoning(prompt_suffix),
        })
    }
}

fn parse_choice<F: FromStr>(
    part: &'static str,
    name: Option<&str>,
) -> Result<ParserChoice<F>, PromptError> {
    let name = name.unwrap_or("auto");
    name.parse().map_err(|_| PromptError::Model {
        part,
        reason: format!("this gateway has no parser named {name}; upgrade the gateway"),
    })
}

/// Finds a tag or a template variable which shows that the model reasons.
fn find_reasoning_marker(source: &str) -> Option<&str> {
    let mut variables = ["enable_thinking", "reasoning_content", "reasoning_effort"].into_iter();
    find_reasoning_tag(source).or_else(|| variables.find(|name| source.contains(name)))
}

/// Finds the name of a tag that appears to delimit reasoning, such as `<|START_THINKING|>`.
fn find_reasoning_tag(source: &str) -> Option<&str> {
    let mut tags = source
        .split('<')
        .filter_map(|rest| Some(rest.split_once('>')?.0));
    tags.find(|tag| {
        let tag = tag.to_lowercase();
        !tag.contains(' ')
            && ["think", "thought", "reason"]
                .iter()
                .any(|word| tag.contains(word))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_settings_override_the_gateway_and_the_template() {
        let bundle = TokenizerBundle {
            tool_parser: Some("kimi_k2".into()),
            reasoning_parser: Some("none".into()),
            ..Default::default()
        };
        let selection = ParserSelection::new(&bundle, Some(ToolFormat::Hermes)).unwrap();
        assert_eq!(
            selection.tool_format(ParserChoice::None),
            Ok(Some(ToolFormat::KimiK2))
        );
        assert_eq!(
            selection.reasoning_config(
                ParserChoice::Fixed(ReasoningFormat::Qwen3),
                "",
                PromptEnd::default()
            ),
            None
        );
    }

    #[test]
    fn unknown_reasoning_tags_are_found() {
        assert_eq!(find_reasoning_tag("<s><|THINKING|>"), Some("|THINKING|"));
        assert_eq!(find_reasoning_tag("<s>Think. {{ 0 < thinking > 1 }}"), None);
    }
}
