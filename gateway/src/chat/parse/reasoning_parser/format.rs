//! The reasoning formats, their delimiters and their detection.

use strum::{Display, EnumString, VariantArray};

/// How a model delimits reasoning. Parses from the name of the matching vLLM parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ReasoningFormat {
    /// `<think>`, with an optional opening tag: DeepSeek R1.
    DeepseekR1,
    /// `<think>`, in the output or at the end of the prompt: Qwen 3, QwQ, SmolLM 3 and most others.
    #[strum(
        to_string = "qwen3",
        serialize = "deepseek_v3",
        serialize = "deepseek_v4",
        serialize = "deepseek_v41",
        serialize = "glm45",
        serialize = "glm47",
        serialize = "holo2",
        serialize = "kimi_k2",
        serialize = "mimo",
        serialize = "minimax_m2",
        serialize = "nemotron_v3",
        serialize = "olmo3",
        serialize = "poolside_v1",
        serialize = "step3",
        serialize = "step3p5"
    )]
    Qwen3,
    /// `<think>` as the very first output. The fallback for templates that show no reasoning, such
    /// as Phi-4-mini-reasoning's.
    LeadingThink,
    /// `[THINK]`: Magistral, Ministral.
    Mistral,
    /// `<think>`, then the content in `<response>`: Granite 3.3.
    Granite,
    /// Introductory sentences instead of tags: Granite 3.2.
    Granite32,
    /// `<|channel>thought` to `<channel|>`: Gemma 4.
    Gemma4,
    /// `<mm:think>`: MiniMax M3.
    MinimaxM3,
    /// `<seed:think>`: Seed-OSS.
    SeedOss,
    /// `<|content_thinking|>`: Inkling.
    Inkling,
    /// `<|open|>think<|sep|>`, then the content in `<|open|>response<|sep|>`: Kimi K3.
    KimiK3,
    /// Messages on the `analysis` channel: gpt-oss.
    #[strum(to_string = "openai_gptoss", serialize = "harmony")]
    Harmony,
    /// Messages addressed `to=self`: Muse Glimmer and Spark.
    #[strum(to_string = "muse_glimmer", serialize = "muse_spark")]
    Muse,
}

impl ReasoningFormat {
    /// Detects the format from a chat template's source.
    pub fn from_template(source: &str) -> Option<Self> {
        const SIGNATURES: &[(&str, ReasoningFormat)] = &[
            ("<|channel|>", ReasoningFormat::Harmony),
            ("to=self", ReasoningFormat::Muse),
            ("<|channel>", ReasoningFormat::Gemma4),
            ("<|open|>", ReasoningFormat::KimiK3),
            ("mm:think>", ReasoningFormat::MinimaxM3),
            ("seed:think>", ReasoningFormat::SeedOss),
            ("<|content_thinking|>", ReasoningFormat::Inkling),
            ("<response></response>", ReasoningFormat::Granite),
            ("Here is my thought process:", ReasoningFormat::Granite32),
            ("[THINK]", ReasoningFormat::Mistral),
            ("<think>", ReasoningFormat::Qwen3),
            ("</think>", ReasoningFormat::Qwen3),
        ];
        let (_, format) = SIGNATURES.iter().find(|(text, _)| source.contains(text))?;
        Some(*format)
    }

    /// Returns the opening and closing tags.
    pub const fn tags(self) -> &'static [&'static str; 2] {
        match self {
            Self::DeepseekR1 | Self::Qwen3 | Self::LeadingThink | Self::Granite => {
                &["<think>", "</think>"]
            }
            Self::Mistral => &["[THINK]", "[/THINK]"],
            Self::Granite32 => &["Here is my thought process:", "Here is my response:"],
            Self::Gemma4 => &["<|channel>thought", "<channel|>"],
            Self::MinimaxM3 => &["<mm:think>", "</mm:think>"],
            Self::SeedOss => &["<seed:think>", "</seed:think>"],
            Self::Inkling => &["<|content_thinking|>", "<|end_message|>"],
            Self::KimiK3 => &["<|open|>think<|sep|>", "<|close|>think<|sep|>"],
            Self::Harmony => &["<|channel|>analysis<|message|>", "<|end|>"],
            Self::Muse => &[" to=self<|message|>", "<|eom|>"],
        }
    }

    /// Returns the tags that frame the content and are removed from it.
    pub const fn framing_tags(self) -> &'static [&'static str] {
        match self {
            Self::Granite => &["<response>", "</response>"],
            Self::Inkling => &["<|message_model|>", "<|content_text|>", "<|end_message|>"],
            Self::KimiK3 => &[
                "<|open|>response<|sep|>",
                "<|close|>response<|sep|>",
                "<|close|>message<|sep|>",
            ],
            Self::Harmony => &[
                "<|start|>",
                "<|channel|>",
                "<|constrain|>",
                "<|message|>",
                "<|end|>",
                "<|call|>",
                "<|return|>",
            ],
            Self::Muse => &["<|start|>", "<|message|>", "<|eom|>", "<|eot|>"],
            _ => &[],
        }
    }

    /// Whether the output for `prompt` starts inside the reasoning block.
    pub fn starts_in_reasoning(self, prompt: &str) -> bool {
        let [open_tag, close_tag] = self.tags();
        let prompt = prompt.trim_end();
        prompt.ends_with(open_tag) || (self == Self::DeepseekR1 && !prompt.ends_with(close_tag))
    }
}

/// Reasoning parser settings of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReasoningConfig {
    /// The model's reasoning tags.
    pub format: ReasoningFormat,
    /// The output starts with reasoning even without an opening tag.
    pub starts_in_reasoning: bool,
}
