//! Fuzzes every tool call and reasoning parser, from output tokens to a chat message.
//!
//! The header bytes are the tool format, the reasoning format and five flags, of which the lowest
//! three configure the parser.
#![no_main]

use std::sync::{Arc, LazyLock};

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use starling_fuzz::model::{self, EOS};
use starling_fuzz::{Header, flags, seeds, select, split_input};
use starling_gateway::chat::parse::reasoning_parser::{ReasoningConfig, ReasoningFormat};
use starling_gateway::chat::parse::tool_parsers::{Tool, ToolFormat, ToolParserConfig};
use starling_gateway::chat::parse::{
    AggregatedOutput, ChoiceDecoder, ChoiceDelta, ChoiceFinishReason, ChoiceOutput,
    MessageParserConfig, PostprocessConfig, TokenDecoder,
};
use starling_gateway::chat::render::chat_template::render_tool_calls::render_tool_call;
use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SampledToken};
use strum::VariantArray;

static TOOLS: LazyLock<Arc<[Tool]>> = LazyLock::new(|| {
    let parameters = json!({"properties": {
        "s": {"type": "string"}, "n": {"type": ["number", "null"]}, "l": {"type": "array"},
        "r": {"anyOf": [{"$ref": "#"}, {"type": "boolean"}]},
    }});
    let name = "f".to_owned();
    [Tool { name, parameters }].into()
});
/// Has a token for each byte and for each pair of bytes.
static DECODER: LazyLock<Arc<TokenDecoder>> = LazyLock::new(|| {
    let pairs: Vec<_> = (0..=u16::MAX)
        .map(|pair| pair.to_be_bytes().to_vec())
        .collect();
    let tokenizer = tokenizers::from_str(&model::bundle(&pairs).tokenizer_json);
    Arc::new(TokenDecoder::new(
        &tokenizer.expect("tokenizer should load"),
    ))
});

fuzz_target!(init: add_seeds(), |input| run(input));

// Inserts whole tags, which byte mutations rarely spell.
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    let mut rng = SmallRng::seed_from_u64(seed.into());
    let (header, body) = split_input(&data[..size]);
    let tag = *select(&parser_config(header).tags(), rng.random());
    if size + tag.len() > max_size || rng.random_ratio(4, 5) {
        return fuzzer_mutate(data, size, max_size);
    }

    let start = size - rng.random_range(0..=body.len());
    data.copy_within(start..size, start + tag.len());
    data[start..][..tag.len()].copy_from_slice(tag.as_bytes());
    size + tag.len()
});

fn add_seeds() {
    LazyLock::force(&DECODER);

    let arguments = json!({"s": "é \"\\\n\u{1}", "n": -1.5e30, "l": [1, {"a": null}], "r": true});
    for (index, format) in (0..).zip(ToolFormat::VARIANTS) {
        let call = render_tool_call(*format, "f", &arguments);
        seeds::add([index, 0, 0], &call);

        let call = render_tool_call(*format, "f", &json!({"s": "a"}));
        for (reasoning, format) in (0..).zip(ReasoningFormat::VARIANTS) {
            let [open, close] = format.tags();
            seeds::add([index, reasoning, 1], format!("{open}a{close}{call}b"));
        }
    }
}

fn run(input: &[u8]) {
    let (header @ [format, _, options], body) = split_input(input);
    let [_, _, _, is_truncated, is_argument] = flags(options);
    if is_argument {
        return check_round_trip(format, &String::from_utf8_lossy(body));
    }

    let output = parse(header, body.chunks(1), is_truncated);
    let paired = parse(header, body.chunks(2), is_truncated);
    assert_eq!(output, paired, "the message depends on token boundaries");

    let Some(output) = output else { return };
    assert!(output.tool_calls.iter().all(|call| call.name == "f"));
    if output.finish_reason == Some(ChoiceFinishReason::ToolCalls) {
        assert!(!output.tool_calls.is_empty());
        for call in &output.tool_calls {
            let is_json = serde_json::from_str::<IgnoredAny>(&call.arguments).is_ok();
            assert!(is_json && call.arguments.starts_with('{'), "{output:?}");
        }
    }
}

/// A string argument is parsed as it was rendered.
fn check_round_trip(format: u8, text: &str) {
    // Most formats cannot escape their own markup.
    let arguments = json!({"s": text.replace(['<', '｜'], "")});
    let call = render_tool_call(*select(ToolFormat::VARIANTS, format), "f", &arguments);

    let output = parse([format, 0, 0], call.as_bytes().chunks(2), false).expect(&call);
    let parsed = output
        .tool_calls
        .first()
        .map(|call| call.arguments.parse::<Value>());
    assert_eq!(parsed.and_then(Result::ok), Some(arguments), "{call:?}");
}

fn parser_config([format, reasoning, options]: Header) -> MessageParserConfig {
    let [has_reasoning, starts_in_reasoning, single_call] = flags(options);
    MessageParserConfig {
        reasoning: has_reasoning.then_some(ReasoningConfig {
            format: *select(ReasoningFormat::VARIANTS, reasoning),
            starts_in_reasoning,
        }),
        tools: Some(ToolParserConfig {
            format: *select(ToolFormat::VARIANTS, format),
            tools: TOOLS.clone(),
            single_call,
            first_call_number: 0,
        }),
        has_constrained_content: false,
    }
}

/// Returns `None` if the parser fails the request.
fn parse<'a>(
    header: Header,
    tokens: impl Iterator<Item = &'a [u8]>,
    is_truncated: bool,
) -> Option<ChoiceOutput> {
    let mut decoder = ChoiceDecoder::new(Arc::new(PostprocessConfig {
        decoder: DECODER.clone(),
        stop_strings: Arc::default(),
        min_tokens: 0,
        skip_special_tokens: false,
        preserved_tokens: Arc::default(),
        stop_tokens: Vec::new(),
        logprobs: false,
        output: Default::default(),
        parser_config: parser_config(header),
    }));
    let mut aggregated = AggregatedOutput::new(1);
    let mut push = |tokens: &[SampledToken], finish| {
        let mut delta = ChoiceDelta::default();
        decoder.push(tokens, finish, &mut delta);
        aggregated.append(0, &mut delta);
    };

    for bytes in tokens {
        let id = match *bytes {
            [first, second] => EOS + 1 + TokenId::from(u16::from_be_bytes([first, second])),
            _ => bytes[0].into(),
        };
        push(&[SampledToken::without_logprobs(id)], None);
    }
    let finish = if is_truncated {
        FinishReason::Length
    } else {
        FinishReason::Stop
    };
    push(&[], Some(finish));

    aggregated.outputs.pop().filter(|_| !decoder.has_failed())
}
