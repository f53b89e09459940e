//! Chunk-invariance, and the faults of the TXT class that need no HTTP.

use proptest::prelude::*;
use starling_ids::TokenId;
use starling_protocol::sampling::SampledToken;

use super::*;
use crate::fixtures;
use crate::fixtures::byte;
use crate::fixtures::frame;
use crate::fixtures::token;
use crate::postprocess::MessageRules;
use crate::postprocess::reasoning_parser::ReasoningFormat;
use crate::postprocess::reasoning_parser::ReasoningRules;
use crate::postprocess::tool_parsers::Tool;
use crate::postprocess::tool_parsers::ToolFormat;
use crate::postprocess::tool_parsers::ToolRules;

fn rules(stops: &[&str]) -> Arc<TextRules> {
    Arc::new(plain_rules(stops))
}

fn plain_rules(stops: &[&str]) -> TextRules {
    TextRules {
        decoding: fixtures::decoding(),
        stops: stops.iter().map(|stop| (*stop).to_owned()).collect(),
        tokens_min: 0,
        skip_special: true,
        shown: Arc::default(),
        logprobs: true,
        message: MessageRules::default(),
    }
}

fn tools(format: ToolFormat, one: bool) -> ToolRules {
    let parameters = serde_json::json!({"properties": {"k": {"type": "string"}}});
    ToolRules { format, offered: [Tool { name: "f".into(), parameters }].into(), one }
}

fn fold(rules: &Arc<TextRules>, choices: u32, frames: &[GenerateFrame]) -> (Transcript, [u64; 2]) {
    let mut answers = Answers::new(rules, choices);
    let mut transcript = Transcript::new(choices as usize);
    for frame in frames {
        let mut piece = Piece::default();
        answers.absorb(frame, &mut piece).expect("good frames");
        transcript.absorb(frame.choice as usize, &mut piece);
    }
    assert!(answers.done());
    (transcript, [answers.completion_tokens(), answers.reasoning_tokens()])
}

fn tokens(text: &str) -> Vec<SampledToken> {
    text.bytes().map(|b| token(byte(b))).collect()
}

#[test]
fn txt_07_a_one_token_answer_keeps_its_token() {
    let frames = [frame(0, &[byte(b'a')], Some(FinishReason::Length))];
    let (transcript, count) = fold(&rules(&[]), 1, &frames);
    assert_eq!((transcript.answers[0].text.as_str(), count), ("a", [1, 0]));
    assert_eq!(transcript.answers[0].finish, Some(Finish::Length));
    let half = [frame(0, &[byte(0xEC)], Some(FinishReason::Length))];
    assert_eq!(fold(&rules(&[]), 1, &half).0.answers[0].text, "\u{FFFD}");
}

#[test]
fn txt_04_the_token_that_ended_the_answer_is_counted_and_not_shown() {
    let frames = [frame(0, &[byte(b'a'), byte(b'b')], Some(FinishReason::Stop))];
    let (transcript, count) = fold(&rules(&[]), 1, &frames);
    assert_eq!((transcript.answers[0].text.as_str(), count), ("a", [2, 0]));
    assert_eq!(transcript.answers[0].entries.len(), 1);
}

#[test]
fn txt_08_interleaved_choices_equal_their_own_runs() {
    let texts = ["삼E안", "aEND"];
    let alone: Vec<_> = texts
        .iter()
        .map(|text| {
            let whole = GenerateFrame { tokens: tokens(text), ..frame(0, &[], Some(FinishReason::Length)) };
            fold(&rules(&["END"]), 1, &[whole]).0.answers.remove(0)
        })
        .collect();
    let mut frames = Vec::new();
    for at in 0..texts[0].len().max(texts[1].len()) {
        for (choice, text) in texts.iter().enumerate() {
            if let Some(b) = text.as_bytes().get(at) {
                frames.push(frame(choice as u32, &[byte(*b)], None));
            }
        }
    }
    frames.extend((0..2).map(|choice| frame(choice, &[], Some(FinishReason::Length))));
    assert_eq!(fold(&rules(&["END"]), 2, &frames).0.answers, alone);
}

#[test]
fn txt_13_completion_tokens_are_the_sum_over_choices() {
    let frames = [
        frame(0, &[byte(b'a'); 3], Some(FinishReason::Length)),
        frame(1, &[byte(b'b'); 5], Some(FinishReason::Length)),
    ];
    assert_eq!(fold(&rules(&[]), 2, &frames).1, [8, 0]);
}

#[test]
fn txt_12_one_entry_per_token_in_order_through_held_back_text() {
    let text = "aE삼";
    let ids: Vec<_> = text.bytes().map(byte).collect();
    let mut frames: Vec<_> = ids.iter().map(|id| frame(0, &[*id], None)).collect();
    frames.push(frame(0, &[], Some(FinishReason::Length)));
    let (transcript, _) = fold(&rules(&["END"]), 1, &frames);
    let answer = &transcript.answers[0];
    assert_eq!(answer.text, text);
    assert_eq!(answer.entries.iter().map(|entry| entry.token.id).collect::<Vec<_>>(), ids);
    assert_eq!(answer.entries.iter().map(|entry| entry.char_offset).collect::<Vec<_>>(), [0, 1, 2, 2, 2]);
    // With a stop, the tokens behind the cut have no entry.
    let cut = [frame(0, &"abEND".bytes().map(byte).collect::<Vec<_>>(), Some(FinishReason::Length))];
    assert_eq!(fold(&rules(&["END"]), 1, &cut).0.answers[0].entries.len(), 2);
}

#[test]
fn err_05_an_error_finish_is_a_fault_and_never_an_answer() {
    let mut answers = Answers::new(&rules(&[]), 1);
    let mut piece = Piece::default();
    let bad = frame(0, &[], Some(FinishReason::Error));
    assert_eq!(answers.absorb(&bad, &mut piece), Err(FrameFault::EngineFailed));
    assert_eq!(answers.absorb(&frame(3, &[], None), &mut piece), Err(FrameFault::UnknownChoice(3)));
    assert!(piece.is_empty());
}

proptest! {
    #[test]
    fn any_cut_into_frames_gives_the_same_reply(
        bytes in prop::collection::vec(prop_oneof![any::<u8>(), Just(b'a'), Just(b'b'), Just(0xEC), Just(0x82)], 1..40),
        stops in prop::collection::vec("[ab]{1,3}", 0..3),
        cuts in prop::collection::vec(0usize..40, 0..10),
        tokens_min in 0u32..6,
        stopped in any::<bool>(),
    ) {
        let rules = Arc::new(TextRules {
            stops: stops.into(),
            tokens_min,
            ..plain_rules(&[])
        });
        let ids: Vec<_> = bytes.iter().map(|b| byte(*b)).collect();
        let finish = if stopped { FinishReason::Stop } else { FinishReason::Length };
        let whole = fold(&rules, 1, &[frame(0, &ids, Some(finish))]);
        prop_assert_eq!(fold(&rules, 1, &cut(&ids, cuts, finish)), whole);
    }

    /// Thoughts and tool calls of every kind, broken ones too, with stop texts in them.
    #[test]
    fn txt_11_any_cut_into_frames_gives_the_same_thoughts_and_calls(
        parts in prop::collection::vec(0..PARTS.len(), 1..14),
        cuts in prop::collection::vec(0usize..300, 0..20),
        format in 0..ToolFormat::NAMES.len(),
        (begun, one, stopped, stops) in any::<(bool, bool, bool, bool)>(),
    ) {
        let (format, reasoning) = (ToolFormat::NAMES[format].1, ReasoningFormat::Qwen3);
        let rules = Arc::new(TextRules {
            message: MessageRules {
                reasoning: Some(ReasoningRules { format: reasoning, begun }),
                tools: Some(tools(format, one)),
            },
            ..plain_rules(if stops { &["ab", "\"}"] } else { &[] })
        });
        let text: String = parts.into_iter().map(|part| PARTS[part]).collect();
        let ids: Vec<_> = text.bytes().map(byte).collect();
        let finish = if stopped { FinishReason::Stop } else { FinishReason::Length };
        let whole = fold(&rules, 1, &[frame(0, &ids, Some(finish))]);
        prop_assert_eq!(fold(&rules, 1, &cut(&ids, cuts, finish)), whole);
    }
}

const PARTS: [&str; 29] = [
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

/// The answer in several frames. The token that ends it travels with its finish, so the last frame is never empty.
fn cut(ids: &[TokenId], cuts: Vec<usize>, finish: FinishReason) -> Vec<GenerateFrame> {
    let mut places: Vec<usize> = cuts.into_iter().filter(|at| *at < ids.len()).collect();
    places.extend([0, ids.len()]);
    places.sort_unstable();
    let mut frames: Vec<_> = places.windows(2).map(|pair| frame(0, &ids[pair[0]..pair[1]], None)).collect();
    frames.last_mut().expect("one frame").finish = Some(finish);
    frames
}

#[test]
fn txt_08_each_choice_has_its_own_thoughts_and_calls() {
    let message = MessageRules {
        reasoning: Some(ReasoningRules { format: ReasoningFormat::Qwen3, begun: true }),
        tools: Some(tools(ToolFormat::Hermes, false)),
    };
    let rules = Arc::new(TextRules { message, ..plain_rules(&[]) });
    let texts = ["a</think>b<tool_call>{\"name\": \"f\"}</tool_call>", "much longer thoughts</think>and no call"];
    let mut frames = Vec::new();
    for at in 0..texts[0].len() {
        for (choice, text) in texts.iter().enumerate() {
            frames.extend(text.as_bytes().get(at).map(|b| frame(choice as u32, &[byte(*b)], None)));
        }
    }
    frames.extend((0..2).map(|choice| frame(choice, &[fixtures::IM_END], Some(FinishReason::Stop))));
    let answers = fold(&rules, 2, &frames).0.answers;
    let call = ToolCall { name: "f".into(), arguments: "{}".into() };
    assert_eq!((answers[0].reasoning.as_str(), answers[0].text.as_str()), ("a", "b"));
    assert_eq!((&answers[0].calls, answers[0].finish), (&vec![call], Some(Finish::ToolCalls)));
    assert_eq!((answers[1].reasoning.as_str(), answers[1].text.as_str()), ("much longer thoughts", "and no call"));
    assert_eq!((answers[1].calls.len(), answers[1].finish), (0, Some(Finish::Stop)));
}
