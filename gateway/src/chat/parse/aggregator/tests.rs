//! Tests for frame decoding, including invariance to frame boundaries.

use proptest::prelude::*;
use starling_ids::TokenId;
use starling_protocol::sampling::SampledToken;
use strum::VariantArray;

use super::*;
use crate::chat::parse::MessageParserConfig;
use crate::chat::parse::reasoning_parser::{ReasoningConfig, ReasoningFormat};
use crate::chat::parse::tool_parsers::{Tool, ToolFormat, ToolParserConfig};
use crate::fixtures;
use crate::fixtures::{byte_token, frame, token};

fn config(stops: &[&str]) -> Arc<PostprocessConfig> {
    Arc::new(plain_config(stops))
}

fn plain_config(stops: &[&str]) -> PostprocessConfig {
    PostprocessConfig {
        decoder: fixtures::decoder(),
        stop_strings: stops.iter().map(|stop| (*stop).to_owned()).collect(),
        min_tokens: 0,
        skip_special_tokens: true,
        preserved_tokens: Arc::default(),
        stop_tokens: Vec::new(),
        logprobs: true,
        output: Default::default(),
        parser_config: MessageParserConfig::default(),
    }
}

fn tool_config(format: ToolFormat, single_call: bool) -> ToolParserConfig {
    let parameters = serde_json::json!({"properties": {"k": {"type": "string"}}});
    ToolParserConfig {
        format,
        tools: [Tool {
            name: "f".into(),
            parameters,
        }]
        .into(),
        single_call,
        first_call_number: 0,
    }
}

fn aggregate(
    config: &Arc<PostprocessConfig>,
    choices: u32,
    frames: &[GenerateFrame],
) -> (AggregatedOutput, [u64; 2]) {
    let mut decoder = FrameDecoder::new(config, choices);
    let mut aggregated = AggregatedOutput::new(choices as usize);
    for frame in frames {
        let mut delta = ChoiceDelta::default();
        decoder
            .decode_frame(frame, &mut delta)
            .expect("valid frames");
        aggregated.append(frame.choice as usize, &mut delta);
    }
    assert!((0..choices).all(|choice| decoder.is_finished(choice)));
    (
        aggregated,
        [decoder.completion_tokens(), decoder.reasoning_tokens()],
    )
}

fn tokens(text: &str) -> Vec<SampledToken> {
    text.bytes().map(|b| token(byte_token(b))).collect()
}

#[test]
fn parser_stop_token_ends_the_choice_although_the_engine_continues() {
    let config = Arc::new(PostprocessConfig {
        stop_tokens: vec![byte_token(b'!')],
        ..plain_config(&[])
    });
    let (aggregated, count) = aggregate(&config, 1, &[frame(0, &b"a!b".map(byte_token), None)]);
    assert_eq!((aggregated.outputs[0].text.as_str(), count), ("a", [2, 0]));
}

#[test]
fn single_token_output_is_emitted() {
    let frames = [frame(0, &[byte_token(b'a')], Some(FinishReason::Length))];
    let (aggregated, count) = aggregate(&config(&[]), 1, &frames);
    assert_eq!((aggregated.outputs[0].text.as_str(), count), ("a", [1, 0]));
    assert_eq!(
        aggregated.outputs[0].finish_reason,
        Some(ChoiceFinishReason::Length)
    );
    let partial_char = [frame(0, &[byte_token(0xEC)], Some(FinishReason::Length))];
    assert_eq!(
        aggregate(&config(&[]), 1, &partial_char).0.outputs[0].text,
        "\u{FFFD}"
    );
}

#[test]
fn stop_token_is_counted_but_not_emitted() {
    let frames = [frame(
        0,
        &[byte_token(b'a'), byte_token(b'b')],
        Some(FinishReason::Stop),
    )];
    let (aggregated, count) = aggregate(&config(&[]), 1, &frames);
    assert_eq!((aggregated.outputs[0].text.as_str(), count), ("a", [2, 0]));
    assert_eq!(aggregated.outputs[0].logprobs.len(), 1);
}

#[test]
fn interleaved_choices_decode_independently() {
    let texts = ["삼E안", "aEND"];
    let separate: Vec<_> = texts
        .iter()
        .map(|text| {
            let whole = GenerateFrame {
                tokens: tokens(text),
                ..frame(0, &[], Some(FinishReason::Length))
            };
            aggregate(&config(&["END"]), 1, &[whole])
                .0
                .outputs
                .remove(0)
        })
        .collect();

    let mut frames = Vec::new();
    for index in 0..texts[0].len().max(texts[1].len()) {
        for (choice, text) in texts.iter().enumerate() {
            if let Some(b) = text.as_bytes().get(index) {
                frames.push(frame(choice as u32, &[byte_token(*b)], None));
            }
        }
    }
    frames.extend((0..2).map(|choice| frame(choice, &[], Some(FinishReason::Length))));

    assert_eq!(aggregate(&config(&["END"]), 2, &frames).0.outputs, separate);
}

#[test]
fn completion_tokens_are_summed_over_choices() {
    let frames = [
        frame(0, &[byte_token(b'a'); 3], Some(FinishReason::Length)),
        frame(1, &[byte_token(b'b'); 5], Some(FinishReason::Length)),
    ];
    assert_eq!(aggregate(&config(&[]), 2, &frames).1, [8, 0]);
}

#[test]
fn logprobs_stay_ordered_while_text_is_buffered() {
    let text = "aE삼";
    let ids: Vec<_> = text.bytes().map(byte_token).collect();
    let mut frames: Vec<_> = ids.iter().map(|id| frame(0, &[*id], None)).collect();
    frames.push(frame(0, &[], Some(FinishReason::Length)));

    let (aggregated, _) = aggregate(&config(&["END"]), 1, &frames);
    let output = &aggregated.outputs[0];
    assert_eq!(output.text, text);
    assert_eq!(
        output
            .logprobs
            .iter()
            .map(|entry| entry.token.id)
            .collect::<Vec<_>>(),
        ids
    );
    assert_eq!(
        output
            .logprobs
            .iter()
            .map(|entry| entry.char_offset)
            .collect::<Vec<_>>(),
        [0, 1, 2, 2, 2]
    );

    // Tokens of the stop string have no logprobs.
    let stopped = [frame(
        0,
        &"abEND".bytes().map(byte_token).collect::<Vec<_>>(),
        Some(FinishReason::Length),
    )];
    assert_eq!(
        aggregate(&config(&["END"]), 1, &stopped).0.outputs[0]
            .logprobs
            .len(),
        2
    );
}

#[test]
fn error_frames_produce_no_output() {
    let mut decoder = FrameDecoder::new(&config(&[]), 1);
    let mut delta = ChoiceDelta::default();
    let bad = frame(0, &[], Some(FinishReason::Error));
    assert_eq!(
        decoder.decode_frame(&bad, &mut delta),
        Err(FrameError::EngineFailed)
    );
    assert_eq!(
        decoder.decode_frame(&frame(3, &[], None), &mut delta),
        Err(FrameError::UnknownChoice(3))
    );
    assert!(delta.is_empty());
}

proptest! {
    #[test]
    fn output_is_independent_of_frame_boundaries(
        bytes in prop::collection::vec(prop_oneof![any::<u8>(), Just(b'a'), Just(b'b'), Just(0xEC), Just(0x82)], 1..40),
        stops in prop::collection::vec("[ab]{1,3}", 0..3),
        splits in prop::collection::vec(0usize..40, 0..10),
        min_tokens in 0u32..6,
        stopped in any::<bool>(),
    ) {
        let config = Arc::new(PostprocessConfig {
            stop_strings: stops.into(),
            min_tokens,
            ..plain_config(&[])
        });
        let ids: Vec<_> = bytes.iter().map(|b| byte_token(*b)).collect();
        let finish = if stopped { FinishReason::Stop } else { FinishReason::Length };
        let whole = aggregate(&config, 1, &[frame(0, &ids, Some(finish))]);
        prop_assert_eq!(aggregate(&config, 1, &split_frames(&ids, splits, finish)), whole);
    }

    /// Covers every tool format, malformed calls and embedded stop strings.
    #[test]
    fn reasoning_and_tool_calls_are_independent_of_frame_boundaries(
        parts in prop::collection::vec(0..FRAGMENTS.len(), 1..14),
        splits in prop::collection::vec(0usize..300, 0..20),
        format in 0..ToolFormat::VARIANTS.len(),
        (starts_in_reasoning, single_call, stopped, stops) in any::<(bool, bool, bool, bool)>(),
    ) {
        let format = ToolFormat::VARIANTS[format];
        let reasoning = ReasoningFormat::Qwen3;
        let config = Arc::new(PostprocessConfig {
            parser_config: MessageParserConfig {
                reasoning: Some(ReasoningConfig { format: reasoning, starts_in_reasoning }),
                tools: Some(tool_config(format, single_call)),
                has_constrained_content: false,
            },
            ..plain_config(if stops { &["ab", "\"}"] } else { &[] })
        });
        let text: String = parts.into_iter().map(|part| FRAGMENTS[part]).collect();
        let ids: Vec<_> = text.bytes().map(byte_token).collect();
        let finish = if stopped { FinishReason::Stop } else { FinishReason::Length };
        let whole = aggregate(&config, 1, &[frame(0, &ids, Some(finish))]);
        prop_assert_eq!(aggregate(&config, 1, &split_frames(&ids, splits, finish)), whole);
    }
}

const FRAGMENTS: [&str; 29] = [
    "<arg_key>",
    "</arg_key>",
    "<arg_value>",
    "</arg_value>",
    "<think>",
    "</think>",
    "\n",
    " a",
    "b ",
    "é",
    "<tool_call>",
    "</tool_call>",
    "{\"name\": \"f\", ",
    "\"arguments\": ",
    "\"parameters\": ",
    "{\"k\": \"v",
    "\"}",
    "}",
    "{",
    "[TOOL_CALLS]",
    "f[ARGS]",
    "[",
    "]",
    "<function=f>",
    "<parameter=k>",
    "</parameter>",
    "</function>",
    "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>",
    "f<｜tool▁sep｜>",
];

/// Splits `ids` into frames at `splits`. The last frame is never empty, because workers send the
/// final token together with the finish reason.
fn split_frames(ids: &[TokenId], splits: Vec<usize>, finish: FinishReason) -> Vec<GenerateFrame> {
    let mut boundaries: Vec<usize> = splits
        .into_iter()
        .filter(|index| *index < ids.len())
        .collect();
    boundaries.extend([0, ids.len()]);
    boundaries.sort_unstable();
    let mut frames: Vec<_> = boundaries
        .windows(2)
        .map(|pair| frame(0, &ids[pair[0]..pair[1]], None))
        .collect();
    frames.last_mut().expect("one frame").finish = Some(finish);
    frames
}

#[test]
fn choices_parse_reasoning_and_tool_calls_independently() {
    let parser_config = MessageParserConfig {
        reasoning: Some(ReasoningConfig {
            format: ReasoningFormat::Qwen3,
            starts_in_reasoning: true,
        }),
        tools: Some(tool_config(ToolFormat::Hermes, false)),
        has_constrained_content: false,
    };
    let config = Arc::new(PostprocessConfig {
        parser_config,
        ..plain_config(&[])
    });

    let texts = [
        "a</think>b<tool_call>{\"name\": \"f\"}</tool_call>",
        "much longer reasoning</think>and no call",
    ];
    let mut frames = Vec::new();
    for index in 0..texts[0].len() {
        for (choice, text) in texts.iter().enumerate() {
            frames.extend(
                text.as_bytes()
                    .get(index)
                    .map(|b| frame(choice as u32, &[byte_token(*b)], None)),
            );
        }
    }
    frames
        .extend((0..2).map(|choice| frame(choice, &[fixtures::IM_END], Some(FinishReason::Stop))));

    let outputs = aggregate(&config, 2, &frames).0.outputs;
    let call = ToolCall {
        id: None,
        name: "f".into(),
        arguments: "{}".into(),
    };
    assert_eq!(
        (outputs[0].reasoning.as_str(), outputs[0].text.as_str()),
        ("a", "b")
    );
    assert_eq!(
        (&outputs[0].tool_calls, outputs[0].finish_reason),
        (&vec![call], Some(ChoiceFinishReason::ToolCalls))
    );
    assert_eq!(
        (outputs[1].reasoning.as_str(), outputs[1].text.as_str()),
        ("much longer reasoning", "and no call")
    );
    assert_eq!(
        (outputs[1].tool_calls.len(), outputs[1].finish_reason),
        (0, Some(ChoiceFinishReason::Stop))
    );
}
