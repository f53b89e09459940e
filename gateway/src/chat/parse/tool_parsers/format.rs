//! The tool call formats, their delimiters and their parsers.

use std::sync::Arc;

use strum::{Display, EnumString, VariantArray};

use super::argument_stream::ArgumentTags;
use super::families::{
    deepseek, dynamo, gemma, glm, harmony, hermes, json_list, llama, minimax_m3, mistral, pythonic,
    xml,
};
use super::parser::{Tool, ToolParser};
use super::xml_arguments::XmlArgumentWriter;

/// A model's tool call syntax. Parses from the name of the matching vLLM parser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, EnumString, Display, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ToolFormat {
    /// `<tool_call>{"name": …, "arguments": …}</tool_call>`: Hermes, Qwen 2.5 and 3, Granite 4.
    #[strum(to_string = "hermes", serialize = "qwen3_json", serialize = "granite4")]
    Hermes,
    /// `{"name": …, "parameters": …}` without tags: Llama 3.
    #[strum(to_string = "llama3_json", serialize = "llama4_json")]
    Llama3Json,
    /// `[NAME(KEY=VALUE), …]`: Llama 4.
    #[strum(to_string = "pythonic", serialize = "llama4_pythonic")]
    Pythonic,
    /// `[TOOL_CALLS]NAME[ARGS]{…}`: Mistral Small 3.2 and later.
    Mistral,
    /// `[TOOL_CALLS][{"name": …, "arguments": …}]`: Mistral 7B and Nemo.
    MistralNemo,
    /// `<|tool_call|>[{"name": …, "arguments": …}]`: Granite 3.
    Granite,
    /// `<TOOLCALL>[{"name": …, "arguments": …}]</TOOLCALL>`: Nemotron Nano v2.
    NemotronJson,
    /// `functools[{"name": …, "arguments": …}]`: Phi-4-mini.
    Phi4MiniJson,
    /// `<tool_call><function=NAME><parameter=KEY>…`: Qwen 3 Coder, Qwen 3.5, Nemotron 3.
    #[strum(to_string = "qwen3_coder", serialize = "qwen3_xml")]
    Qwen3Coder,
    /// `<｜tool▁call▁begin｜>function<｜tool▁sep｜>NAME`, then fenced JSON: DeepSeek V3 and R1.
    DeepseekV3,
    /// `<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{…}`: DeepSeek V3.1.
    DeepseekV31,
    /// `<｜DSML｜function_calls><｜DSML｜invoke name="NAME">…`: DeepSeek V3.2.
    DeepseekV32,
    /// `<｜DSML｜tool_calls><｜DSML｜invoke name="NAME">…`: DeepSeek V4.
    DeepseekV4,
    /// `<｜DSML｜ calls><｜DSML｜ invoke name="NAME">…`: DeepSeek V4.1.
    DeepseekV41,
    /// `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>…`, one element per line: GLM 4.5 and 4.6.
    Glm45,
    /// [`Self::Glm45`] without newlines: GLM 4.7 and later.
    Glm47,
    /// `<|channel|>commentary to=functions.NAME<|message|>{…}`: gpt-oss.
    #[strum(to_string = "openai", serialize = "harmony")]
    Harmony,
    /// `<|tool_call_begin|>functions.NAME:INDEX<|tool_call_argument_begin|>{…}`: Kimi K2 and K2.5.
    KimiK2,
    /// `<|open|>tools<|sep|><|open|>call tool="NAME" index="1"<|sep|>…`: Kimi K3.
    KimiK3,
    /// `<minimax:tool_call><invoke name="NAME"><parameter name="KEY">…`: MiniMax M2.
    MinimaxM2,
    /// `<tool_call><invoke name="NAME"><KEY>…` with `]<]minimax[>[` before each tag: MiniMax M3.
    MinimaxM3,
    /// `<|tool_call>call:NAME{KEY:<|"|>VALUE<|"|>}<tool_call|>`: Gemma 4.
    Gemma4,
    /// `to=NAME<|message|><atem:function_calls><atem:invoke name="NAME">…`: Muse Glimmer and Spark.
    #[strum(to_string = "muse_glimmer", serialize = "muse_spark")]
    Muse,
}

impl ToolFormat {
    /// Returns the format's delimiters. Detokenization must keep the special tokens in them.
    pub const fn tags(self) -> &'static [&'static str] {
        match self {
            Self::Hermes => hermes::TAGS,
            Self::Llama3Json => llama::TAGS,
            Self::Pythonic => pythonic::TAGS,
            Self::Mistral | Self::MistralNemo => mistral::TAGS,
            Self::Granite => json_list::GRANITE,
            Self::NemotronJson => json_list::NEMOTRON,
            Self::Phi4MiniJson => json_list::PHI,
            Self::Qwen3Coder => xml::QWEN,
            Self::DeepseekV3 | Self::DeepseekV31 => deepseek::TAGS,
            Self::DeepseekV32 => xml::DEEPSEEK_V32,
            Self::DeepseekV4 => xml::DEEPSEEK_V4,
            Self::DeepseekV41 => xml::DEEPSEEK_V41,
            Self::Glm45 | Self::Glm47 => glm::TAGS,
            Self::Harmony => harmony::TAGS,
            Self::KimiK2 => dynamo::KIMI_K2.tags,
            Self::KimiK3 => dynamo::KIMI_K3.tags,
            Self::MinimaxM2 => xml::MINIMAX,
            Self::MinimaxM3 => minimax_m3::TAGS,
            Self::Gemma4 => gemma::TAGS,
            Self::Muse => xml::MUSE,
        }
    }

    /// Returns the prefixes that start a tool call even inside reasoning. A model may quote a tag
    /// from its prompt while reasoning, so such prefixes include the start of the call's body.
    pub(crate) fn call_prefixes(self) -> &'static [&'static str] {
        match self {
            Self::Llama3Json | Self::Pythonic => &[],
            Self::Hermes => &["<tool_call>\n{", "<tool_call>{"],
            Self::Qwen3Coder => &["<tool_call>\n<function=", "<tool_call><function="],
            Self::NemotronJson => &["<TOOLCALL>[{"],
            Self::MinimaxM2 => &["<minimax:tool_call>\n<invoke"],
            Self::Glm45 | Self::Glm47 => &glm::CALL_PREFIXES,
            Self::DeepseekV32 | Self::DeepseekV4 | Self::DeepseekV41 => {
                &self.tags()[xml::BLOCK..=xml::BLOCK]
            }
            _ => &self.tags()[..1],
        }
    }

    /// Returns the tag directly before JSON arguments, if a parser may pass it on as one of them.
    pub(super) fn tag_before_json(self) -> Option<&'static str> {
        match self {
            Self::Harmony => Some("<|message|>"),
            Self::KimiK2 => Some("<|tool_call_argument_begin|>"),
            _ => None,
        }
    }

    /// Some formats have tokens that no ordinary text contains, so one in a value is broken markup.
    pub(super) fn argument_tags(self) -> ArgumentTags {
        let reserved: Option<&'static [&'static str]> = match self {
            Self::DeepseekV32 | Self::DeepseekV4 | Self::DeepseekV41 => Some(&["｜DSML｜"]),
            Self::KimiK3 => Some(&["<|open|>", "<|close|>", "<|sep|>"]),
            Self::MinimaxM3 => Some(&[minimax_m3::NAMESPACE]),
            _ => None,
        };
        ArgumentTags {
            tags: reserved.unwrap_or(self.tags()),
            are_reserved: reserved.is_some(),
        }
    }

    /// Returns how many copies of the tool schemas the parser of one choice may hold.
    pub(crate) fn schema_copies(self) -> usize {
        if self == Self::MinimaxM3 { 2 } else { 0 }
    }

    pub(super) fn new_parser(self, tools: Arc<[Tool]>) -> Box<dyn ToolParser> {
        let dynamo = |family| Box::new(dynamo::DynamoParser::new(family));
        let xml = |tags, arguments| Box::new(xml::XmlParser::new(tags, arguments));
        let dsml = |tags, tools| {
            Box::new(xml::XmlParser::new(tags, XmlArgumentWriter::new(tools)).with_json_bodies())
        };

        match self {
            Self::Hermes => Box::new(hermes::HermesParser::default()),
            Self::Llama3Json => Box::new(llama::LlamaParser::new(tools)),
            Self::Pythonic => Box::new(pythonic::PythonicParser::new(tools)),
            Self::Mistral | Self::MistralNemo => Box::new(mistral::MistralParser::default()),
            Self::Granite | Self::NemotronJson | Self::Phi4MiniJson => {
                Box::new(json_list::JsonListParser::new(self.tags()))
            }
            Self::Qwen3Coder => xml(
                xml::QWEN,
                XmlArgumentWriter::new(tools).with_newline_framing(),
            ),
            Self::DeepseekV3 | Self::DeepseekV31 => Box::new(deepseek::DeepSeekParser::default()),
            Self::DeepseekV32 => dsml(xml::DEEPSEEK_V32, tools),
            Self::DeepseekV4 => dsml(xml::DEEPSEEK_V4, tools),
            Self::DeepseekV41 => dsml(xml::DEEPSEEK_V41, tools),
            Self::Glm45 | Self::Glm47 => Box::new(glm::GlmParser::new(tools)),
            Self::Harmony => Box::new(harmony::HarmonyParser::default()),
            Self::KimiK2 => dynamo(&dynamo::KIMI_K2),
            Self::KimiK3 => dynamo(&dynamo::KIMI_K3),
            Self::MinimaxM2 => xml(xml::MINIMAX, XmlArgumentWriter::new(tools)),
            Self::MinimaxM3 => Box::new(minimax_m3::MinimaxM3Parser::new(tools)),
            Self::Gemma4 => Box::new(gemma::GemmaParser::new(tools)),
            Self::Muse => xml(xml::MUSE, XmlArgumentWriter::new(tools)),
        }
    }
}
