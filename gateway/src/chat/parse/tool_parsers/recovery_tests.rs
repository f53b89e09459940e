//! Tests for output that deviates from its tool call format.

use proptest::prelude::*;
use regex::Regex;
use serde_json::{Value as Json, json};
use strum::VariantArray;

use super::*;
use crate::chat::parse::AggregatedOutput;
use crate::chat::render::chat_template::render_tool_calls::render_tool_call;
use crate::fixtures::tool_output::{TOOL, damaged_output, schema};

#[derive(Debug)]
struct Parsed {
    text: String,
    /// Each call's name, and its arguments if they are valid JSON.
    calls: Vec<(String, Option<Json>)>,
    raw_arguments: String,
    /// The finish reason is `tool_calls`.
    has_valid_calls: bool,
}

impl Parsed {
    /// Returns the arguments of a response that finishes with `tool_calls`.
    fn arguments(&self) -> Option<Vec<Json>> {
        let calls = self.calls.iter().map(|(_, arguments)| arguments.clone());
        self.has_valid_calls.then(|| calls.collect()).flatten()
    }
}

fn parse(format: ToolFormat, text: &str) -> Parsed {
    let tool = Tool {
        name: TOOL.into(),
        parameters: schema(),
    };
    let mut parser = ToolCallExtractor::new(&ToolParserConfig {
        format,
        tools: [tool].into(),
        single_call: false,
        first_call_number: 0,
    });

    let mut delta = ChoiceDelta::default();
    parser.push(text, &mut delta);
    let has_valid_calls = parser.finish(false, &mut delta);
    let mut aggregated = AggregatedOutput::new(1);
    aggregated.append(0, &mut delta);

    let output = aggregated.outputs.remove(0);
    let calls = output.tool_calls.iter();
    Parsed {
        text: output.text,
        raw_arguments: calls.clone().map(|call| call.arguments.as_str()).collect(),
        calls: calls
            .map(|call| (call.name.clone(), call.arguments.parse().ok()))
            .collect(),
        has_valid_calls,
    }
}

fn arguments() -> Json {
    json!({"path": "a", "body": "b"})
}

fn call(format: ToolFormat) -> String {
    render_tool_call(format, TOOL, &arguments())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4096))]

    #[test]
    fn finished_calls_have_valid_arguments_and_a_declared_name((format, text) in damaged_output()) {
        let parsed = parse(format, &text);
        for (name, arguments) in &parsed.calls {
            prop_assert_eq!(name, TOOL);
            let is_object = arguments.as_ref().is_some_and(Json::is_object);
            prop_assert!(is_object || !parsed.has_valid_calls, "{:?}", parsed);
        }
    }
}

#[test]
fn missing_or_repeated_markup_never_changes_a_value() {
    let markup =
        Regex::new(r#"(\]<\]minimax\[>\[)?<[^<>]*>|\[[A-Z_]+\]|[{}\[\]()<>",:=]"#).unwrap();
    let mut failures = Vec::new();

    for format in ToolFormat::VARIANTS {
        let text = call(*format).repeat(2);
        for found in markup.find_iter(&text) {
            let is_tag = found.as_str().len() > 1;
            let repeated = format!("{0}\n{0}", found.as_str());
            for replacement in [""].into_iter().chain(is_tag.then_some(&*repeated)) {
                let damaged = [&text[..found.start()], replacement, &text[found.end()..]].concat();
                let parsed = parse(*format, &damaged);

                // A client runs every call with valid arguments, whatever the finish reason.
                let calls = parsed.calls.iter().filter_map(|(_, call)| call.as_ref());
                let mut values = calls.flat_map(|call| call.as_object().unwrap().values());
                let is_markup = |value: &Json| value.to_string().contains(['<', '>', '[', '=']);
                if values.any(is_markup) {
                    failures.push(format!("{format}: {damaged:?} gave {parsed:?}"));
                }
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn value_without_its_closing_tag_ends_at_the_next_tag() {
    for (format, tag) in [
        (ToolFormat::Qwen3Coder, "</parameter>\n"),
        (ToolFormat::MinimaxM2, "</parameter>"),
        (ToolFormat::Muse, "</atem:parameter>"),
        (ToolFormat::Glm45, "</arg_value>"),
        (ToolFormat::Glm47, "</arg_value>"),
        (ToolFormat::DeepseekV32, "</｜DSML｜parameter>"),
        (ToolFormat::DeepseekV41, "</｜DSML｜ parameter>"),
        (ToolFormat::KimiK3, "<|close|>argument<|sep|>"),
    ] {
        let text = call(format).repeat(2);
        for (start, _) in text.match_indices(tag) {
            let damaged = [&text[..start], &text[start + tag.len()..]].concat();
            let parsed = parse(format, &damaged);
            let expected = Some(vec![arguments(); 2]);
            assert_eq!(parsed.arguments(), expected, "{damaged:?} gave {parsed:?}");
            assert_eq!(parsed.text, "", "{damaged:?}");
        }
    }
}

#[test]
fn missing_closing_tag_never_drops_an_argument() {
    let closing_tag = Regex::new(r"(\]<\]minimax\[>\[)?</[^<>]*>\n?").unwrap();
    let mut failures = Vec::new();

    for format in ToolFormat::VARIANTS {
        let text = call(*format).repeat(2);
        for tag in closing_tag.find_iter(&text) {
            let damaged = [&text[..tag.start()], &text[tag.end()..]].concat();
            let parsed = parse(*format, &damaged);

            let mut runnable = parsed.calls.iter().filter_map(|(_, call)| call.as_ref());
            if runnable.any(|call| *call != arguments()) {
                failures.push(format!("{format}: {damaged:?} gave {parsed:?}"));
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn value_without_its_opening_tag_is_not_dropped_from_a_finished_call() {
    let opening_tag = Regex::new("<｜DSML｜ ?parameter [^>]*>").unwrap();
    for format in [ToolFormat::DeepseekV32, ToolFormat::DeepseekV41] {
        let text = call(format);
        let tags: Vec<_> = opening_tag.find_iter(&text).collect();
        assert_eq!(tags.len(), 2);

        for tag in tags {
            let parsed = parse(format, &[&text[..tag.start()], &text[tag.end()..]].concat());
            assert!(
                parsed
                    .calls
                    .iter()
                    .all(|(_, arguments)| arguments.is_none()),
                "{parsed:?}"
            );
            assert!(!parsed.text.is_empty(), "{parsed:?}");
        }
    }
}

#[test]
fn repeated_tag_never_drops_an_argument() {
    let tag = Regex::new(r"(\]<\]minimax\[>\[)?<[^<>]*>").unwrap();
    let mut failures = Vec::new();

    for format in ToolFormat::VARIANTS {
        let text = call(*format);
        for tag in tag.find_iter(&text) {
            let damaged = [&text[..tag.end()], &text[tag.start()..]].concat();
            let parsed = parse(*format, &damaged);

            let mut runnable = parsed.calls.iter().filter_map(|(_, call)| call.as_ref());
            if runnable.any(|call| *call != arguments()) {
                failures.push(format!("{format}: {damaged:?} gave {parsed:?}"));
            }
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn unambiguous_errors_are_repaired() {
    use ToolFormat::{DeepseekV31, Gemma4, Glm47, Harmony, Hermes, Mistral, Pythonic, Qwen3Coder};
    for (format, right, wrong) in [
        (Qwen3Coder, "</parameter>", "</paramter>"),
        (Qwen3Coder, "</parameter>", "</parameter"),
        (Qwen3Coder, "</parameter>", "</function>"),
        (Qwen3Coder, "</parameter>", "</parameter>\n</parameter>"),
        (Qwen3Coder, "<parameter=path>", "<parameter=path"),
        (Qwen3Coder, "<parameter=path>", "<parameter name=\"path\">"),
        (Qwen3Coder, "<parameter=body>", "<paramter=body>"),
        (Qwen3Coder, "</function>\n</tool_call>", ""),
        (Qwen3Coder, "=save", "=functions.Save"),
        (Glm47, "</arg_key>", ""),
        (Glm47, "<arg_value>", ""),
        (Glm47, "<arg_key>body", "body"),
        (Glm47, "</tool_call>", ""),
        (Hermes, "}}", "}"),
        (Hermes, "}}", ""),
        (Hermes, "}}", ",}}"),
        (Hermes, "</tool_call>", ""),
        (Mistral, "}", ""),
        (DeepseekV31, "}", ""),
        (DeepseekV31, "<｜tool▁call▁end｜>", ""),
        (Harmony, "}", ""),
        (Gemma4, "}", ""),
    ] {
        let text = call(format).replacen(right, wrong, 1) + &call(format);
        let parsed = parse(format, &text);
        let expected = Some(vec![arguments(); 2]);
        assert_eq!(parsed.arguments(), expected, "{text:?} gave {parsed:?}");
        assert_eq!(parsed.text, "", "{text:?}");
    }

    let parsed = parse(Pythonic, &call(Pythonic).replace(')', ""));
    assert_eq!(parsed.arguments(), Some(vec![arguments()]));
}

#[test]
fn invalid_strings_and_python_keywords_become_json() {
    let text = "[TOOL_CALLS]save[ARGS]{\"path\": \"a\n\\d\\ud83d\", \"lines\": [True, None,]}";
    let expected = json!({"path": "a\n\\d\u{FFFD}", "lines": [true, null]});
    assert_eq!(
        parse(ToolFormat::Mistral, text).arguments(),
        Some(vec![expected])
    );
}

#[test]
fn ambiguous_errors_leave_the_call_incomplete_and_the_rest_as_text() {
    use ToolFormat::{Hermes, Qwen3Coder};
    for (format, right, wrong, rest) in [
        (Hermes, "\"b\"", "\"echo \"hi\"\"", "hi\"\"}}"),
        (Hermes, "\"b\"", "\"b", "</tool_call>"),
        (Hermes, "arguments", "argments", "\"path\": \"a\""),
        (Qwen3Coder, "<parameter=body>\n", "", "b\n</parameter>"),
    ] {
        let text = call(format).replace(right, wrong);
        let parsed = parse(format, &text);
        assert!(!parsed.has_valid_calls, "{parsed:?}");
        assert_eq!(parsed.calls, [(TOOL.to_owned(), None)]);
        assert!(parsed.text.contains(rest), "{parsed:?}");
        assert!(!parsed.raw_arguments.contains('<'), "{parsed:?}");
    }
}

#[test]
fn brace_that_ends_the_arguments_early_leaves_the_call_incomplete() {
    use ToolFormat::{DeepseekV31, Harmony, Hermes, Mistral};
    for (format, right, wrong) in [
        (Mistral, r#""b""#, r#""print("}")""#),
        (Hermes, r#""b""#, r#""print("}")""#),
        (Hermes, r#""b""#, r#""{\"k\": \"v"} and more""#),
        (Hermes, r#""b""#, r#""{\"k\": \"v"}""#),
        (Hermes, r#""a""#, r#""a"}"#),
        (DeepseekV31, r#""b""#, r#""print("}")""#),
        (Harmony, r#""b""#, r#""print("}")""#),
    ] {
        let parsed = parse(format, &call(format).replace(right, wrong));
        assert!(!parsed.has_valid_calls, "{wrong} gave {parsed:?}");
        assert_eq!(parsed.calls, [(TOOL.to_owned(), None)], "{wrong}");
    }
}

#[test]
fn tags_that_a_value_mentions_stay_in_it() {
    for format in [
        ToolFormat::Qwen3Coder,
        ToolFormat::Glm47,
        ToolFormat::Hermes,
    ] {
        for path in [
            "ends with </tool_call> or </parameter> here",
            "write <parameter=body> or `<arg_key>` first",
            "a\n<parameter=other>\nb",
            "a\n</function>\n</tool_call>\nb",
            "<p>\n</parameter>\nb\n</html>",
        ] {
            let arguments = json!({"path": path, "body": "b"});
            let parsed = parse(format, &render_tool_call(format, TOOL, &arguments));
            assert_eq!(parsed.arguments(), Some(vec![arguments]), "{format}");
        }
    }
}

#[test]
fn call_of_an_undeclared_tool_is_content() {
    for format in ToolFormat::VARIANTS {
        let text = render_tool_call(*format, "other", &json!({"name": TOOL}));
        let parsed = parse(*format, &format!("{text} Done."));
        assert_eq!(parsed.calls, [], "{format}");
        for part in ["other", TOOL, "Done."] {
            assert!(parsed.text.contains(part), "{format}: {parsed:?}");
        }
    }
}

#[test]
fn prose_that_names_a_tag_is_content() {
    for (format, text) in [
        (
            ToolFormat::Qwen3Coder,
            "Qwen writes <function=NAME> to open a call. That is all.",
        ),
        (ToolFormat::Qwen3Coder, "Write <function=save> to save."),
        (
            ToolFormat::Glm47,
            "Put <tool_call> before and </tool_call> after.",
        ),
        (
            ToolFormat::Hermes,
            "Calls begin with <tool_call> and go on.",
        ),
    ] {
        let parsed = parse(format, text);
        assert_eq!((parsed.text.as_str(), parsed.calls), (text, vec![]));

        let parsed = parse(format, &format!("{text}\n{}", call(format)));
        assert_eq!(parsed.arguments(), Some(vec![arguments()]), "{text}");
        assert_eq!(parsed.text, text);
    }
}
