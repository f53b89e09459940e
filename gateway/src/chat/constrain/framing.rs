//! The reasoning block and message headers that surround a model's constrained output.

use starling_protocol::structured_output::{
    Format, ReasoningBlock, StructuralTag, StructuredOutput,
};

use crate::chat::parse::reasoning_parser::{ReasoningConfig, ReasoningFormat};
use crate::chat::render::PromptEnd;

const KIMI_RESPONSE_BEGIN: &str = "<|open|>response<|sep|>";
const KIMI_RESPONSE_END: &str = "<|close|>response<|sep|><|close|>message<|sep|>";

/// What the model writes around its content or tool calls. By default, nothing.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Framing {
    reasoning: Option<ReasoningBlock>,
    /// Precedes both content and tool calls.
    header: Option<Format>,
    content_begin: Option<Format>,
    content_end: Option<Format>,
}

impl Framing {
    /// `prompt_suffix` is the end of the rendered prompt.
    pub(crate) fn new(
        config: Option<ReasoningConfig>,
        prompt_suffix: &str,
        prompt_end: PromptEnd,
    ) -> Self {
        // `LeadingThink` is the default for templates without reasoning, so it does not imply a
        // reasoning model.
        let Some(config) = config.filter(|config| {
            config.starts_in_reasoning || config.format != ReasoningFormat::LeadingThink
        }) else {
            return Self::default();
        };

        let block = reasoning_block(config);
        let prompt = prompt_suffix.trim_end();
        let starts_in_content = prompt_end == PromptEnd::OpenMessage
            || prompt.ends_with(KIMI_RESPONSE_BEGIN)
            || (block.is_padded && prompt.ends_with(&block.end));
        if starts_in_content && !block.is_open {
            return Self::default();
        }

        let mut framing = Self {
            reasoning: Some(block),
            ..Self::default()
        };
        match config.format {
            ReasoningFormat::Harmony => {
                framing.content_begin = Some(Format::sequence([
                    Format::literal("<|channel|>final"),
                    Format::literal(" <|constrain|>json").optional(),
                    Format::literal("<|message|>"),
                ]));
            }
            ReasoningFormat::Muse => {
                framing.content_begin = Some(Format::literal(" to=user<|message|>"))
            }
            ReasoningFormat::KimiK3 => {
                framing.header = Some(Format::literal(KIMI_RESPONSE_BEGIN));
                framing.content_end = Some(Format::literal(KIMI_RESPONSE_END));
            }
            ReasoningFormat::Inkling => {
                framing.content_begin = Some(Format::literal("<|content_text|>"));
                framing.content_end = Some(Format::literal("<|end_message|>"));
            }
            _ => {}
        }

        framing
    }

    /// Marks `format` as the message content.
    pub(super) fn content(&self, format: Format) -> Format {
        let parts = [
            self.content_begin.clone(),
            Some(format),
            self.content_end.clone(),
        ];
        Format::sequence(parts.into_iter().flatten())
    }

    /// Constrains the output to reasoning that contains none of `excludes`, and then `format`.
    pub(super) fn message(&self, format: Format, excludes: &[&str]) -> StructuredOutput {
        let mut reasoning = self.reasoning.clone();
        if let Some(block) = &mut reasoning {
            let excludes = excludes.iter().filter(|text| !block.end.contains(**text));
            block
                .excludes
                .extend(excludes.map(|text| (*text).to_owned()));
        }
        StructuredOutput::Tag(Box::new(StructuralTag {
            reasoning,
            format: Format::sequence(self.header.clone().into_iter().chain([format])),
        }))
    }
}

fn reasoning_block(config: ReasoningConfig) -> ReasoningBlock {
    let [begin, end] = *config.format.tags();
    // Some formats write reasoning as a separate message. `next_message` starts the message after
    // it, and `header` is a message header token that is forbidden inside the reasoning.
    let (next_message, header) = match config.format {
        ReasoningFormat::Harmony | ReasoningFormat::Muse => {
            ("<|start|>assistant", Some("<|message|>"))
        }
        ReasoningFormat::Inkling => ("<|message_model|>", Some("<|content_text|>")),
        ReasoningFormat::KimiK3 => ("", Some("<|open|>")),
        _ => ("", None),
    };
    ReasoningBlock {
        begin: begin.to_owned(),
        end: format!("{end}{next_message}"),
        is_open: config.starts_in_reasoning,
        is_padded: header.is_none(),
        excludes: Vec::from_iter(header.map(str::to_owned)),
    }
}
