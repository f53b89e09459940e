//! Continues a parsed message across failovers.
//!
//! The engine that resumes a request parses the message again from its start, because a parser's
//! state cannot move. That *replay* must repeat what the client has, and only the rest is sent.

use std::mem::take;
use std::sync::Arc;

use starling_protocol::pass_through::{ParsedOutput, ToolCallChunk};

use crate::chat::parse::detokenize::stop_strings::StopMatcher;
use crate::chat::parse::{ChoiceDelta, FrameError};

/// The text of one field that the client has received.
#[derive(Debug, Default)]
struct SentText {
    text: String,
    /// Number of leading bytes that the current engine has produced.
    position: usize,
}

impl SentText {
    /// Returns the new part of `chunk`. Parsers trim by chunk, so whitespace may differ in a replay.
    fn push(&mut self, mut chunk: &str) -> Result<String, FrameError> {
        while let Some(sent) = self.text[self.position..].chars().next()
            && let Some(next) = chunk.chars().next()
        {
            if sent == next {
                self.position += sent.len_utf8();
                chunk = &chunk[next.len_utf8()..];
            } else if next.is_whitespace() {
                chunk = &chunk[next.len_utf8()..];
            } else if sent.is_whitespace() {
                self.position += sent.len_utf8();
            } else {
                return Err(FrameError::ReplayDiffers);
            }
        }

        self.text.push_str(chunk);
        self.position += chunk.len();
        Ok(chunk.to_owned())
    }

    fn is_replayed(&self) -> bool {
        self.text[self.position..].trim().is_empty()
    }
}

/// What the client has received of one message.
#[derive(Debug, Default)]
pub(super) struct SentMessage {
    reasoning: SentText,
    content: SentText,
    /// The name and the arguments of each call.
    calls: Vec<(String, SentText)>,
    /// Number of `calls` that the current engine has started.
    num_started_calls: usize,
    /// For the reasoning and the content of a replay whose parser ignores stop strings. That engine
    /// also misses a stop string that began before the failover.
    stop_matchers: Option<[StopMatcher; 2]>,
    includes_stop: bool,
}

impl SentMessage {
    /// `first` is the replay's first output.
    pub(super) fn start_replay(
        &mut self,
        first: &ParsedOutput,
        stop_strings: &Arc<[String]>,
        includes_stop: bool,
    ) {
        self.fields().for_each(|field| field.position = 0);
        self.num_started_calls = 0;
        // Any other parser ends the message as it would have without the failover. gpt-oss's leaves
        // the stop string in the text, so cutting there would change the message.
        self.stop_matchers = first
            .ignores_stop_strings
            .then(|| [(); 2].map(|()| StopMatcher::new(stop_strings.clone())));
        self.includes_stop = includes_stop;
    }

    /// Moves the new part of `output` to `out`. Sets its `stop_string` if the message ends at one.
    pub(super) fn push(
        &mut self,
        output: &mut ParsedOutput,
        is_last: bool,
        out: &mut ChoiceDelta,
    ) -> Result<(), FrameError> {
        self.cut_at_stop(output, is_last);
        out.reasoning = self.reasoning.push(&output.reasoning)?;
        out.text = self.content.push(&output.text)?;
        for chunk in take(&mut output.tool_calls) {
            out.tool_calls.extend(self.push_call(chunk)?);
        }

        // New output in one field, before the others are repeated, may be old output in a new place.
        let has_text = !out.reasoning.trim().is_empty() || !out.text.trim().is_empty();
        let is_new = has_text || !out.tool_calls.is_empty();
        // A parser that reads token IDs may have sent the start of the stop string.
        let must_be_replayed = (is_last || is_new) && output.stop_string.is_none();
        let has_all_calls = self.num_started_calls == self.calls.len();
        if must_be_replayed && !(has_all_calls && self.fields().all(|field| field.is_replayed())) {
            return Err(FrameError::ReplayDiffers);
        }
        Ok(())
    }

    /// Returns the arguments of each call so far.
    pub(super) fn arguments(&self) -> impl ExactSizeIterator<Item = &str> {
        self.calls.iter().map(|(_, sent)| sent.text.as_str())
    }

    fn fields(&mut self) -> impl Iterator<Item = &mut SentText> {
        let arguments = self.calls.iter_mut().map(|(_, arguments)| arguments);
        arguments.chain([&mut self.reasoning, &mut self.content])
    }

    fn push_call(&mut self, mut chunk: ToolCallChunk) -> Result<Option<ToolCallChunk>, FrameError> {
        let index = chunk.index as usize;
        self.num_started_calls += usize::from(chunk.name.is_some());
        if index == self.calls.len() {
            self.calls
                .extend(chunk.name.clone().map(|name| (name, SentText::default())));
        } else if let Some(name) = chunk.name.take() {
            chunk.id = None;
            if self.calls.get(index).is_none_or(|(sent, _)| *sent != name) {
                return Err(FrameError::ReplayDiffers);
            }
        }

        let (_, arguments) = self
            .calls
            .get_mut(index)
            .ok_or(FrameError::MalformedToolCall)?;
        chunk.arguments = arguments.push(&chunk.arguments)?;
        Ok(Some(chunk).filter(|chunk| chunk.name.is_some() || !chunk.arguments.is_empty()))
    }

    fn cut_at_stop(&mut self, output: &mut ParsedOutput, is_last: bool) {
        let Some([reasoning, content]) = &mut self.stop_matchers else {
            return;
        };
        let ends_content = is_last || !output.tool_calls.is_empty();
        let ends_reasoning = ends_content || !output.text.is_empty();

        let mut matched = None;
        for (matcher, text, ends) in [
            (reasoning, &mut output.reasoning, ends_reasoning),
            (content, &mut output.text, ends_content),
        ] {
            let chunk = take(text);
            if matched.is_none() && matcher.push(&chunk, text) {
                matched = matcher.take_match();
                text.extend(matched.clone().filter(|_| self.includes_stop));
            } else if ends {
                matcher.finish(text);
            }
        }

        // If the engine has stopped there too, the calls precede the stop string.
        if matched.is_some() && matched != output.stop_string {
            output.tool_calls.clear();
            output.stop_string = matched;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(text: &str) -> ParsedOutput {
        ParsedOutput {
            text: text.to_owned(),
            ..ParsedOutput::default()
        }
    }

    fn call(name: &str, arguments: &str) -> ParsedOutput {
        let chunk = ToolCallChunk {
            index: 0,
            id: Some("id".to_owned()),
            name: Some(name.to_owned()),
            arguments: arguments.to_owned(),
        };
        ParsedOutput {
            tool_calls: vec![chunk],
            ..ParsedOutput::default()
        }
    }

    /// Returns what the client gets after the failover.
    fn resume(mut sent: ParsedOutput, mut replay: ParsedOutput) -> Result<ChoiceDelta, FrameError> {
        let mut message = SentMessage::default();
        message.push(&mut sent, false, &mut ChoiceDelta::default())?;
        message.start_replay(&replay, &["END".to_owned()].into(), false);

        let mut out = ChoiceDelta::default();
        message.push(&mut replay, true, &mut out)?;
        out.stop_reason = replay.stop_string;
        Ok(out)
    }

    #[test]
    fn resumed_call_keeps_its_id_and_gets_the_rest_of_its_arguments() {
        let out = resume(call("f", "{\"a\""), call("f", "{\"a\": 1}")).unwrap();

        let rest = ToolCallChunk {
            index: 0,
            id: None,
            name: None,
            arguments: ": 1}".to_owned(),
        };
        assert_eq!(out.tool_calls, [rest]);
    }

    #[test]
    fn replay_that_contradicts_the_stream_fails_it() {
        for (sent, replay) in [
            (text("abc"), text("abx")),
            (text("abc"), text("ab")),
            (call("f", "{"), call("g", "{}")),
            (call("f", "{"), text("<call>")),
            (call("f", ""), text("<call>")),
        ] {
            assert_eq!(resume(sent, replay), Err(FrameError::ReplayDiffers));
        }
    }

    #[test]
    fn content_is_not_sent_again_as_reasoning() {
        let mut message = SentMessage::default();
        let out = &mut ChoiceDelta::default();
        message.push(&mut text("abc"), false, out).unwrap();

        let mut replay = ParsedOutput {
            reasoning: "abc".to_owned(),
            ..ParsedOutput::default()
        };
        message.start_replay(&replay, &[].into(), false);
        let result = message.push(&mut replay, false, out);
        assert_eq!(result, Err(FrameError::ReplayDiffers));
    }

    #[test]
    fn replay_may_trim_differently() {
        assert_eq!(resume(text("\na"), text("a b")).unwrap().text, " b");
        assert_eq!(resume(text("a"), text("\na b")).unwrap().text, " b");
    }

    #[test]
    fn stop_string_that_spans_the_failover_ends_the_message() {
        let replay = ParsedOutput {
            ignores_stop_strings: true,
            ..text("ab END c")
        };
        let out = resume(text("a"), replay).unwrap();
        assert_eq!(
            (&*out.text, out.stop_reason.as_deref()),
            ("b ", Some("END"))
        );
    }

    #[test]
    fn stop_string_stays_if_the_engines_own_stream_keeps_it() {
        let replay = ParsedOutput {
            stop_string: Some("END".to_owned()),
            ..text("a END")
        };
        assert_eq!(resume(text("a EN"), replay).unwrap().text, "D");
    }

    proptest! {
        #[test]
        fn client_gets_the_text_once_wherever_workers_fail(
            full in "[aé \n]{0,12}",
            failures in prop::collection::vec(0..12usize, 0..4),
        ) {
            let mut field = SentText::default();
            let mut received = String::new();
            for num_chars in failures.into_iter().chain([12]) {
                field.position = 0;
                for next in full.chars().take(num_chars) {
                    received += &field.push(&next.to_string()).unwrap();
                }
            }
            prop_assert_eq!(received, full);
        }
    }
}
