//! How each [`ToolFormat`] writes tool calls.

use crate::chat::parse::tool_parsers::ToolFormat;

/// A section of calls is `open call (separator call)* close`, where a call is
/// `begin header arguments end`.
#[derive(Debug, Clone, Copy)]
pub(super) struct CallSyntax {
    /// Leading newlines are optional.
    pub(super) open: &'static str,
    /// `{name}` stands for the tool's name.
    pub(super) begin: &'static str,
    /// A regular expression for a part that varies, such as a call index.
    pub(super) header: Option<&'static str>,
    pub(super) arguments: Arguments,
    pub(super) end: &'static str,
    /// `None` if a call ends the turn.
    pub(super) separator: Option<&'static str>,
    pub(super) close: &'static str,
    pub(super) trigger: Trigger,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Arguments {
    Json,
    Python,
    Gemma,
    Xml(XmlSyntax),
}

/// An argument is `begin value padding end separator`. Strings are not quoted.
#[derive(Debug, Clone, Copy)]
pub(super) struct XmlSyntax {
    /// May contain `{key}`, the JSON `{type}`, and `{is_string}`.
    pub(super) begin: &'static str,
    pub(super) padding: &'static str,
    /// May contain `{key}`.
    pub(super) end: &'static str,
    pub(super) separator: &'static str,
    /// The model also writes `True` and `False`.
    pub(super) has_python_booleans: bool,
    /// Arrays and objects are nested elements instead of JSON.
    pub(super) is_nested: bool,
}

/// The text by which a call is recognized in otherwise free output.
#[derive(Debug, Clone, Copy)]
pub(super) enum Trigger {
    /// A substring of [`CallSyntax::open`], which starts a section of calls.
    Section(&'static str),
    /// A substring of [`CallSyntax::begin`], which starts each call.
    Call(&'static str),
    /// A tool's name after one of these prefixes, in a format without markers.
    Name(&'static [&'static str]),
}

impl CallSyntax {
    pub(super) fn of(format: ToolFormat) -> Self {
        match format {
            ToolFormat::Hermes => HERMES,
            ToolFormat::Llama3Json => LLAMA,
            ToolFormat::Pythonic => PYTHONIC,
            ToolFormat::Mistral => call("[TOOL_CALLS]", "[TOOL_CALLS]{name}[ARGS]", ""),
            ToolFormat::MistralNemo => json_list("[TOOL_CALLS]", "[TOOL_CALLS][", "]"),
            ToolFormat::Granite => json_list("<|tool_call|>", "<|tool_call|>[", "]"),
            ToolFormat::NemotronJson => json_list("<TOOLCALL>", "<TOOLCALL>[", "]</TOOLCALL>"),
            ToolFormat::Phi4MiniJson => json_list("functools[", "functools[", "]"),
            ToolFormat::Qwen3Coder => QWEN3_CODER,
            ToolFormat::DeepseekV3 => DEEPSEEK_V3,
            ToolFormat::DeepseekV31 => DEEPSEEK_V31,
            ToolFormat::DeepseekV32 => DEEPSEEK_V32,
            ToolFormat::DeepseekV4 => DEEPSEEK_V4,
            ToolFormat::DeepseekV41 => DEEPSEEK_V41,
            ToolFormat::Glm45 => GLM45,
            ToolFormat::Glm47 => GLM47,
            ToolFormat::Harmony => HARMONY,
            ToolFormat::KimiK2 => KIMI_K2,
            ToolFormat::KimiK3 => KIMI_K3,
            ToolFormat::MinimaxM2 => MINIMAX_M2,
            ToolFormat::MinimaxM3 => MINIMAX_M3,
            ToolFormat::Gemma4 => GEMMA4,
            ToolFormat::Muse => MUSE,
        }
    }
}

const fn call(trigger: &'static str, begin: &'static str, end: &'static str) -> CallSyntax {
    CallSyntax {
        open: "",
        begin,
        header: None,
        arguments: Arguments::Json,
        end,
        separator: Some(""),
        close: "",
        trigger: Trigger::Call(trigger),
    }
}

const fn json_list(trigger: &'static str, open: &'static str, close: &'static str) -> CallSyntax {
    CallSyntax {
        open,
        separator: Some(", "),
        close,
        trigger: Trigger::Section(trigger),
        ..call("", r#"{"name": "{name}", "arguments": "#, "}")
    }
}

const fn xml(begin: &'static str, end: &'static str, separator: &'static str) -> XmlSyntax {
    XmlSyntax {
        begin,
        padding: "",
        end,
        separator,
        has_python_booleans: false,
        is_nested: false,
    }
}

const HERMES: CallSyntax = CallSyntax {
    separator: Some("\n"),
    ..call(
        "<tool_call>",
        "<tool_call>\n{\"name\": \"{name}\", \"arguments\": ",
        "}\n</tool_call>",
    )
};

const LLAMA: CallSyntax = CallSyntax {
    separator: Some("; "),
    trigger: Trigger::Name(&[r#""name": ""#, r#""name":""#]),
    ..call("", r#"{"name": "{name}", "parameters": "#, "}")
};

const PYTHONIC: CallSyntax = CallSyntax {
    open: "[",
    arguments: Arguments::Python,
    separator: Some(", "),
    close: "]",
    trigger: Trigger::Name(&["[", ", "]),
    ..call("", "{name}(", ")")
};

const QWEN3_CODER: CallSyntax = CallSyntax {
    arguments: Arguments::Xml(XmlSyntax {
        padding: "\n",
        has_python_booleans: true,
        ..xml("<parameter={key}>\n", "</parameter>", "\n")
    }),
    separator: Some("\n"),
    ..call(
        "<function=",
        "<tool_call>\n<function={name}>\n",
        "</function>\n</tool_call>",
    )
};

const DEEPSEEK_V3: CallSyntax = CallSyntax {
    begin: "<｜tool▁call▁begin｜>function<｜tool▁sep｜>{name}\n```json\n",
    end: "\n```<｜tool▁call▁end｜>",
    separator: Some("\n"),
    ..DEEPSEEK_V31
};

const DEEPSEEK_V31: CallSyntax = CallSyntax {
    open: "<｜tool▁calls▁begin｜>",
    close: "<｜tool▁calls▁end｜>",
    ..call(
        "<｜tool▁call▁begin｜>",
        "<｜tool▁call▁begin｜>{name}<｜tool▁sep｜>",
        "<｜tool▁call▁end｜>",
    )
};

const DEEPSEEK_V32: CallSyntax = CallSyntax {
    open: "\n\n<｜DSML｜function_calls>\n",
    close: "</｜DSML｜function_calls>",
    ..DEEPSEEK_V4
};

const DEEPSEEK_V4: CallSyntax = CallSyntax {
    open: "\n\n<｜DSML｜tool_calls>\n",
    arguments: Arguments::Xml(xml(
        r#"<｜DSML｜parameter name="{key}" string="{is_string}">"#,
        "</｜DSML｜parameter>",
        "\n",
    )),
    close: "</｜DSML｜tool_calls>",
    ..call(
        "<｜DSML｜invoke",
        "<｜DSML｜invoke name=\"{name}\">\n",
        "</｜DSML｜invoke>\n",
    )
};

const DEEPSEEK_V41: CallSyntax = CallSyntax {
    open: "\n\n<｜DSML｜ calls>\n",
    arguments: Arguments::Xml(xml(
        r#"<｜DSML｜ parameter name="{key}" string="{is_string}">"#,
        "</｜DSML｜ parameter>",
        "\n",
    )),
    close: "</｜DSML｜ calls>",
    ..call(
        "<｜DSML｜ invoke",
        "<｜DSML｜ invoke name=\"{name}\">\n",
        "</｜DSML｜ invoke>\n",
    )
};

const GLM45: CallSyntax = CallSyntax {
    open: "\n",
    arguments: Arguments::Xml(xml(
        "<arg_key>{key}</arg_key>\n<arg_value>",
        "</arg_value>",
        "\n",
    )),
    separator: Some("\n"),
    ..call("<tool_call>", "<tool_call>{name}\n", "</tool_call>")
};

const GLM47: CallSyntax = CallSyntax {
    arguments: Arguments::Xml(xml(
        "<arg_key>{key}</arg_key><arg_value>",
        "</arg_value>",
        "",
    )),
    ..call("<tool_call>", "<tool_call>{name}", "</tool_call>")
};

/// The closing `<|call|>` is an EOS token. The recipient may precede or follow the channel.
const HARMONY: CallSyntax = CallSyntax {
    header: Some(r"(<\|channel\|>commentary)?( ?<\|constrain\|>json| json)?<\|message\|>"),
    separator: None,
    ..call(
        "to=functions.",
        "<|channel|>commentary to=functions.{name}",
        "",
    )
};

const KIMI_K2: CallSyntax = CallSyntax {
    open: "<|tool_calls_section_begin|>",
    header: Some(r"[0-9]{1,5}<\|tool_call_argument_begin\|>"),
    close: "<|tool_calls_section_end|>",
    ..call(
        "<|tool_call_begin|>",
        "<|tool_call_begin|>functions.{name}:",
        "<|tool_call_end|>",
    )
};

const KIMI_K3: CallSyntax = CallSyntax {
    open: "<|close|>response<|sep|><|open|>tools<|sep|>",
    header: Some(r#"[0-9]{1,5}"<\|sep\|>"#),
    arguments: Arguments::Xml(xml(
        r#"<|open|>argument key="{key}" type="{type}"<|sep|>"#,
        "<|close|>argument<|sep|>",
        "",
    )),
    close: "<|close|>tools<|sep|><|close|>message<|sep|>",
    ..call(
        "<|open|>call",
        r#"<|open|>call tool="{name}" index=""#,
        "<|close|>call<|sep|>",
    )
};

const MINIMAX_M2: CallSyntax = CallSyntax {
    open: "\n<minimax:tool_call>\n",
    arguments: Arguments::Xml(xml(r#"<parameter name="{key}">"#, "</parameter>", "\n")),
    close: "</minimax:tool_call>",
    ..call("<invoke name=", "<invoke name=\"{name}\">\n", "</invoke>\n")
};

const MINIMAX_M3: CallSyntax = CallSyntax {
    open: "]<]minimax[>[<tool_call>\n",
    arguments: Arguments::Xml(XmlSyntax {
        is_nested: true,
        ..xml("]<]minimax[>[<{key}>", "]<]minimax[>[</{key}>", "")
    }),
    close: "]<]minimax[>[</tool_call>",
    ..call(
        "]<]minimax[>[<invoke",
        r#"]<]minimax[>[<invoke name="{name}">"#,
        "]<]minimax[>[</invoke>\n",
    )
};

const GEMMA4: CallSyntax = CallSyntax {
    arguments: Arguments::Gemma,
    ..call("<|tool_call>", "<|tool_call>call:{name}", "<tool_call|>")
};

const MUSE: CallSyntax = CallSyntax {
    arguments: Arguments::Xml(xml(
        r#"<atem:parameter name="{key}">"#,
        "</atem:parameter>",
        "\n",
    )),
    separator: Some("<|eom|><|start|>assistant"),
    ..call(
        "<atem:invoke",
        " to={name}<|message|><atem:function_calls>\n<atem:invoke name=\"{name}\">\n",
        "</atem:invoke>\n</atem:function_calls>",
    )
};
