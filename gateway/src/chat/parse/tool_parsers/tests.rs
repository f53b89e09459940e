//! Tests for the tool call parsers.

use serde_json::{Value as Json, json};
use strum::VariantArray;

use super::*;
use crate::chat::parse::{AggregatedOutput, ChoiceOutput, ToolCall};
use crate::chat::render::chat_template::render_tool_calls::{detect_tool_format, render_tool_call};

fn all_formats() -> impl Iterator<Item = ToolFormat> {
    ToolFormat::VARIANTS.iter().copied()
}

fn sample_tools() -> Arc<[Tool]> {
    let properties = json!({"city": {"type": "string"}, "days": {"type": "integer"}, "list": {"type": "array"},
        "zip": {"$ref": "#/$defs/Zip"}, "cycle": {"$ref": "#/properties/cycle"},
        "note": {"type": "string", "nullable": true}, "limit": {"type": ["number", "null"]},
        "unit": {"anyOf": [{"type": "string"}, {"type": "null"}]}});
    ["weather", "f", "g"]
        .map(|name| Tool {
            name: name.into(),
            parameters: json!({"properties": properties, "$defs": {"Zip": {"type": "string"}}}),
        })
        .into()
}

fn parse_with(format: ToolFormat, text: &str, truncated: bool, single_call: bool) -> ChoiceOutput {
    let mut parser = ToolCallExtractor::new(&ToolParserConfig {
        format,
        tools: sample_tools(),
        single_call,
        first_call_number: 0,
    });
    let mut aggregated = AggregatedOutput::new(1);
    for c in text.chars() {
        let mut delta = ChoiceDelta::default();
        let done = parser.push(c.encode_utf8(&mut [0; 4]), &mut delta);
        aggregated.append(0, &mut delta);
        if done {
            break;
        }
    }
    let mut delta = ChoiceDelta::default();
    parser.finish(truncated, &mut delta);
    aggregated.append(0, &mut delta);
    aggregated.outputs.remove(0)
}

fn parse(format: ToolFormat, text: &str) -> (String, Vec<(String, String)>) {
    let output = parse_with(format, text, false, false);
    (output.text, pairs(output.tool_calls))
}

fn pairs(calls: Vec<ToolCall>) -> Vec<(String, String)> {
    calls
        .into_iter()
        .map(|call| (call.name, call.arguments))
        .collect()
}

fn calls(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter()
        .map(|(name, arguments)| ((*name).into(), (*arguments).into()))
        .collect()
}

#[test]
fn hermes_calls() {
    let cases = [
        (
            "Let me see.\n<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"Köln </tool_call>\"}}\n</tool_call>",
            (
                "Let me see.",
                calls(&[("weather", "{\"city\": \"Köln </tool_call>\"}")]),
            ),
        ),
        (
            "<tool_call>{\"arguments\": {\"a\": [1, {}]}, \"name\": \"f\"}</tool_call>\n<tool_call>{\"name\": \"g\"}</tool_call>\n",
            ("", calls(&[("f", "{\"a\": [1, {}]}"), ("g", "{}")])),
        ),
        // SmolLM emits a list; other models encode the arguments as a string.
        (
            "<tool_call>[{\"name\": \"f\", \"arguments\": \"{\\\"a\\\": \\\"\\u00fc\\ud83d\\ude42\\\"}\"}, {\"name\": \"f\", \"arguments\": null}]</tool_call>",
            ("", calls(&[("f", "{\"a\": \"ü🙂\"}"), ("f", "{}")])),
        ),
        // A missing closing tag, and trailing text.
        (
            "<tool_call>{\"name\": \"f\", \"arguments\": {}}",
            ("", calls(&[("f", "{}")])),
        ),
        (
            "<tool_call>{\"name\": \"f\"}</tool_call> Done",
            (" Done", calls(&[("f", "{}")])),
        ),
        // No calls.
        (
            "Use <tool_call> tags </tool_call>.",
            ("Use <tool_call> tags </tool_call>.", vec![]),
        ),
        (
            "<tool_call>{\"a\": 1}</tool_call>",
            ("<tool_call>{\"a\": 1}</tool_call>", vec![]),
        ),
        ("a < b <tool", ("a < b <tool", vec![])),
    ];

    for (text, (expected_text, expected_calls)) in cases {
        assert_eq!(
            parse(ToolFormat::Hermes, text),
            (expected_text.to_owned(), expected_calls),
            "{text}"
        );
    }
}

#[test]
fn untagged_llama_calls_require_a_known_tool_name() {
    let cases = [
        (
            "{\"name\": \"weather\", \"parameters\": {\"city\": \"Rome\"}}",
            ("", calls(&[("weather", "{\"city\": \"Rome\"}")])),
        ),
        (
            "<|python_tag|>{\"type\": \"function\", \"name\": \"f\", \"parameters\": {}}; {\"name\": \"f\", \"parameters\": {\"a\": 1}}",
            ("", calls(&[("f", "{}"), ("f", "{\"a\": 1}")])),
        ),
        (
            "{\"function\": {\"name\": \"f\", \"arguments\": {}}, \"id\": 5}",
            ("", calls(&[("f", "{}")])),
        ),
        (
            "{\"name\": \"Ada\", \"age\": 36}",
            ("{\"name\": \"Ada\", \"age\": 36}", vec![]),
        ),
        (
            "Here: {\"city\": \"Rome\"} and {",
            ("Here: {\"city\": \"Rome\"} and {", vec![]),
        ),
    ];

    for (text, (expected_text, expected_calls)) in cases {
        assert_eq!(
            parse(ToolFormat::Llama3Json, text),
            (expected_text.to_owned(), expected_calls),
            "{text}"
        );
    }
}

#[test]
fn mistral_calls_old_and_new() {
    let cases = [
        (
            "[TOOL_CALLS][{\"name\": \"f\", \"arguments\": {\"a\": \"]\"}, \"id\": \"a1b2c3d4e\"}, {\"name\": \"f\", \"arguments\": {}}]",
            ("", calls(&[("f", "{\"a\": \"]\"}"), ("f", "{}")])),
        ),
        (
            "Well [1].[TOOL_CALLS]weather[CALL_ID]a1b2c3d4e[ARGS]{\"city\": \"Rome\"}[TOOL_CALLS]f[ARGS]{}",
            (
                "Well [1].",
                calls(&[("weather", "{\"city\": \"Rome\"}"), ("f", "{}")]),
            ),
        ),
        (
            "[TOOL_CALLS]f{\"a\": 1}",
            ("", calls(&[("f", "{\"a\": 1}")])),
        ),
        ("[TOOL_CALLS]nothing", ("[TOOL_CALLS]nothing", vec![])),
    ];

    for (text, (expected_text, expected_calls)) in cases {
        assert_eq!(
            parse(ToolFormat::Mistral, text),
            (expected_text.to_owned(), expected_calls),
            "{text}"
        );
    }
}

#[test]
fn qwen_coder_values_get_the_types_of_the_schema() {
    let call = "I look.\n<tool_call>\n<function=weather>\n<parameter=city>\n\"Rome\"\n\nand <b>\n</parameter>\n\
        <parameter=days>\n3\n</parameter>\n<parameter=list>\n[1, \"a\"]\n</parameter>\n<parameter=unit>\n7\n</parameter>\n\
        <parameter=other>\nTrue\n</parameter>\n</function>\n</tool_call>\n";
    let arguments = "{\"city\": \"\\\"Rome\\\"\\n\\nand <b>\", \"days\": 3, \"list\": [1, \"a\"], \"unit\": \"7\", \"other\": true}";
    let cases = [
        (call, ("I look.", calls(&[("weather", arguments)]))),
        ("<function=f>\n</function>", ("", calls(&[("f", "{}")]))),
        (
            "<tool_call><function=f><parameter=city>x</parameter></function></tool_call><tool_call>\n<function=f></function></tool_call>",
            ("", calls(&[("f", "{\"city\": \"x\"}"), ("f", "{}")])),
        ),
        ("<tool_call> none", ("<tool_call> none", vec![])),
        ("a <function", ("a <function", vec![])),
    ];
    for (text, (expected_text, expected_calls)) in cases {
        assert_eq!(
            parse(ToolFormat::Qwen3Coder, text),
            (expected_text.to_owned(), expected_calls),
            "{text}"
        );
    }
}

#[test]
fn glm_calls_with_and_without_newlines() {
    let lines = "I look.\n<tool_call>weather\n<arg_key>city</arg_key>\n<arg_value>Rome</arg_value>\n<arg_key>days</arg_key>\n\
        <arg_value>3</arg_value>\n</tool_call>";
    let expected_calls = calls(&[("weather", "{\"city\": \"Rome\", \"days\": 3}")]);
    assert_eq!(
        parse(ToolFormat::Glm45, lines),
        ("I look.".into(), expected_calls)
    );
    assert_eq!(
        parse(ToolFormat::Glm45, "<tool_call>f</tool_call>\n"),
        (String::new(), calls(&[("f", "{}")]))
    );
    assert_eq!(
        parse(ToolFormat::Glm45, "<tool_call>f"),
        ("<tool_call>f".into(), vec![])
    );
}

#[test]
fn deepseek_calls_old_and_new() {
    let old = "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>f\n```json\n{\"a\": 1}\n```<｜tool▁call▁end｜>\n\
        <｜tool▁call▁begin｜>function<｜tool▁sep｜>f\n```json\n{}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>";
    let new = "So.<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>f<｜tool▁sep｜>{\"a\": \"}\"}<｜tool▁call▁end｜><｜tool▁calls▁end｜>";
    assert_eq!(
        parse(ToolFormat::DeepseekV3, old),
        (String::new(), calls(&[("f", "{\"a\": 1}"), ("f", "{}")]))
    );
    assert_eq!(
        parse(ToolFormat::DeepseekV3, new),
        ("So.".into(), calls(&[("f", "{\"a\": \"}\"}")]))
    );
}

#[test]
fn every_format_round_trips() {
    let arguments = json!({"city": "Rome \"}]", "days": 3});
    for format in all_formats() {
        let text = render_tool_call(format, "f", &arguments);
        let output = parse_with(format, &text, false, false);
        assert_eq!(
            (output.text.as_str(), output.tool_calls[0].name.as_str()),
            ("", "f"),
            "{text}"
        );
        assert_eq!(
            serde_json::from_str::<Json>(&output.tool_calls[0].arguments).expect("JSON"),
            arguments,
            "{text}"
        );
        let probe = json!({"key": "value"});
        assert_eq!(
            detect_tool_format(&render_tool_call(format, "f", &probe), "f", &probe, true),
            Some(format)
        );
    }
}

#[test]
fn missing_arguments_become_an_empty_object() {
    for format in all_formats() {
        let text = render_tool_call(format, "f", &json!({}));
        assert_eq!(
            parse(format, &text),
            (String::new(), calls(&[("f", "{}")])),
            "{text}"
        );
    }
}

#[test]
fn truncated_call_is_not_repaired() {
    for format in all_formats() {
        let text = render_tool_call(format, "f", &json!({"city": "Rome"}));
        let end = text.find("Rome").expect("an argument") + 2;
        let output = parse_with(format, &text[..end], true, false);
        assert_eq!(output.text, "", "{text}");
        assert_eq!(
            output.tool_calls[0].arguments.replace(' ', ""),
            "{\"city\":\"Ro",
            "{text}"
        );
    }
}

#[test]
fn long_string_is_streamed_before_its_end() {
    let line = "let x = \"<b>\" + y;\n";
    for format in all_formats() {
        let text = render_tool_call(format, "f", &json!({"city": line.repeat(100) + "END"}));
        let mut parser = ToolCallExtractor::new(&ToolParserConfig {
            format,
            tools: sample_tools(),
            single_call: false,
            first_call_number: 0,
        });
        let mut delta = ChoiceDelta::default();
        parser.push(&text[..text.find("END").expect("an argument")], &mut delta);
        let sent = &delta.tool_calls[0].arguments;
        assert_eq!(sent.matches("let x").count(), 100, "{format}");
    }
}

#[test]
fn deepseek_values_get_the_type_that_their_tag_states() {
    let arguments = json!({"city": 7, "days": "3", "other": "null"});
    for format in [ToolFormat::DeepseekV32, ToolFormat::DeepseekV41] {
        let (_, calls) = parse(format, &render_tool_call(format, "f", &arguments));
        assert_eq!(calls[0].1.parse::<Json>().ok().as_ref(), Some(&arguments));
    }
}

#[test]
fn deepseek_call_may_hold_json() {
    let format = ToolFormat::DeepseekV41;
    let call = render_tool_call(format, "f", &json!({}));
    let with_body = |body: &str| parse(format, &call.replace("\"f\">", &format!("\"f\">{body}")));

    let (text, calls) = with_body("\n{\"city\": \"<b>\"}");
    assert_eq!(text, "");
    assert_eq!(
        calls[0].1.parse::<Json>().ok(),
        Some(json!({"city": "<b>"}))
    );
    for malformed in [r#"{"city": "Ro"#, r#"{"city": "print("}")"}"#] {
        let (_, calls) = with_body(malformed);
        assert!(calls[0].1.parse::<Json>().is_err(), "{calls:?}");
    }
}

#[test]
fn single_call_mode_stops_after_first_call() {
    for format in all_formats() {
        let call = render_tool_call(format, "f", &json!({}));
        let output = parse_with(format, &format!("{call}\n{call}"), false, true);
        assert_eq!(
            (output.text.as_str(), output.tool_calls.len()),
            ("", 1),
            "{call}"
        );
    }
}

#[test]
fn formats_parse_from_vllm_names() {
    for format in all_formats() {
        assert_eq!(format.to_string().parse(), Ok(format));
    }
    for name in [
        "llama4_pythonic",
        "phi4_mini_json",
        "deepseek_v32",
        "kimi_k2",
        "qwen3_xml",
    ] {
        assert!(name.parse::<ToolFormat>().is_ok(), "{name}");
    }
}

#[test]
fn arguments_keep_their_bytes_and_schema_types() {
    let strings = [
        "",
        "\n  a\n",
        "123",
        "\"q\"",
        "{\"a\": 1}",
        "&amp; \\n é🌞 it's <",
        "<think>x</think>",
        "a</parameter>b</parameter>",
    ];
    let strings = strings.map(|text| json!({"city": text, "zip": text, "unit": text}));
    let others = [
        json!({"city": "null", "unit": null, "note": null, "limit": null}),
        json!({"limit": -1.5, "list": [1, "a", {"b": [true]}], "cycle": "x"}),
    ];

    for format in all_formats() {
        for arguments in strings.iter().chain(&others) {
            let call = render_tool_call(format, "f", arguments);
            let (text, calls) = parse(format, &format!("A `quote. {call}{call} Done"));
            assert_eq!(
                (text.replace(' ', "").as_str(), calls.len()),
                ("A`quote.Done", 2),
                "{call}"
            );
            for (_, parsed) in calls {
                assert_eq!(
                    parsed.parse::<Json>().ok().as_ref(),
                    Some(arguments),
                    "{call}"
                );
            }
        }
    }
}

/// Renders a call whose argument `key` is the unquoted `literal`.
fn call_with_literal(format: ToolFormat, key: &str, literal: &str) -> String {
    render_tool_call(format, "f", &json!({key: 777})).replace("777", literal)
}

#[test]
fn big_numbers_keep_their_digits() {
    for format in all_formats() {
        for number in [
            "123456789012345678901234567890",
            "0.12345678901234567890123",
        ] {
            let (_, calls) = parse(format, &call_with_literal(format, "limit", number));
            assert_eq!(
                calls[0].1.replace(' ', ""),
                format!("{{\"limit\":{number}}}"),
                "{format}"
            );
        }
    }
}

#[test]
fn deep_nesting_does_not_overflow_the_stack() {
    let nest = |format, open: &str, close: &str, depth| {
        let literal = open.repeat(depth) + "1" + &close.repeat(depth);
        parse(format, &call_with_literal(format, "list", &literal));
    };
    for format in all_formats() {
        nest(format, "[", "]", 8_000);
    }
    nest(
        ToolFormat::MinimaxM3,
        "]<]minimax[>[<a>",
        "]<]minimax[>[</a>",
        20_000,
    );
}

#[test]
fn long_minimax_lists_are_within_the_nesting_limit() {
    let items = "]<]minimax[>[<item>a]<]minimax[>[</item>".repeat(300);
    let format = ToolFormat::MinimaxM3;
    let (_, calls) = parse(format, &call_with_literal(format, "list", &items));
    assert_eq!(calls[0].1, json!({"list": vec!["a"; 300]}).to_string());
}

#[test]
fn nested_minimax_elements_become_json_between_strings() {
    let format = ToolFormat::MinimaxM3;
    let item = "<item><a>x</a></item>".replace('<', "]<]minimax[>[<");
    let arguments = json!({"city": "Rome", "list": item, "days": 3, "zip": "1"});
    let (text, calls) = parse(format, &render_tool_call(format, "f", &arguments).repeat(2));
    let expected = r#"{"city":"Rome","list":[{"a":"x"}],"days":3,"zip":"1"}"#;
    assert_eq!(
        (text, calls),
        (String::new(), self::calls(&[("f", expected); 2]))
    );
}

#[test]
fn python_literals_become_json() {
    let cases = [
        (
            r"city='it\'s \xe9\ud83d\ude42\d', ",
            json!({"city": "it's é🙂\\d"}),
        ),
        (
            "city='''a''\n'b''', zip=''",
            json!({"city": "a''\n'b", "zip": ""}),
        ),
        (r"city = r'\n', zip=10", json!({"city": "\\n", "zip": "10"})),
        (
            "list=[(1,), {'a': None}, True]",
            json!({"list": [[1], {"a": null}, true]}),
        ),
        // Llama 4's template quotes every value of past calls.
        (
            r#"days="2", list="['x']""#,
            json!({"days": 2, "list": ["x"]}),
        ),
    ];

    for (arguments, expected) in cases {
        let output = format!("<|python_start|>[f({arguments}), g()]<|python_end|>");
        let (text, calls) = parse(ToolFormat::Pythonic, &output);
        assert_eq!((text.as_str(), calls.len()), ("", 2), "{output}");
        assert_eq!(calls[0].1.parse::<Json>().ok(), Some(expected), "{output}");
    }
}

#[test]
fn text_that_resembles_a_call_stays_in_the_content() {
    let cases = [
        (
            ToolFormat::Pythonic,
            "[1, 2] [f(x) for x in y] [h(a=1)] [[f",
        ),
        (ToolFormat::Phi4MiniJson, "import functools; functools[0]"),
        (
            ToolFormat::NemotronJson,
            "<TOOLCALL>[{\"a\": 1}]</TOOLCALL>",
        ),
        (
            ToolFormat::DeepseekV32,
            "Use <｜DSML｜function_calls> tags.",
        ),
        (ToolFormat::Gemma4, "<|tool_call>call: what?"),
    ];
    for (format, text) in cases {
        assert_eq!(parse(format, text), (text.to_owned(), vec![]));
    }
}
