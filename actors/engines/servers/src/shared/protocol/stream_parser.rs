//! Parses a streamed chat or text completion with one choice.

use serde::Deserialize;
use serde_json::Value;
use starling_ids::TokenId;
use starling_protocol::pass_through::{ParsedOutput, TextLogprob, TextLogprobs, ToolCallChunk};

use crate::shared::protocol::json_fields::{
    array_items, check_list_length, parse_count, parse_optional_token_ids,
};
use crate::shared::protocol::types::{ResponseChunk, ResponseError, ResponseParser, StreamEnd};

/// Holds back the finish reason until the trailing usage event has arrived. Events without output,
/// such as the initial role, yield nothing, so that the request can still be retried after them.
#[derive(Debug, Default)]
pub(crate) struct StreamParser {
    /// The server's latest count, plus one for each later event with output.
    output_tokens: u32,
    /// The part of `output_tokens` that earlier chunks account for.
    forwarded_tokens: u32,
    prompt_tokens: Option<u32>,
    cached_tokens: Option<u32>,
    reasoning_tokens: Option<u32>,
    /// The server's index and ID of each tool call.
    tool_calls: Vec<(Option<i64>, Option<String>)>,
    prompt_token_ids: Vec<TokenId>,
    prompt_text: Option<String>,
    stop_string: Option<String>,
    end: Option<StreamEnd>,
}

impl ResponseParser for StreamParser {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let choice = &data["choices"][0];
        let num_scored = array_items(&choice["logprobs"]["tokens"]).len();
        check_list_length(&choice["logprobs"], "token_logprobs", num_scored)?;

        let delta = &choice["delta"];
        let mut output = ParsedOutput {
            text: first_text([&delta["content"], &choice["text"]]).unwrap_or_default(),
            reasoning: first_text([&delta["reasoning"], &delta["reasoning_content"]])
                .unwrap_or_default(),
            token_ids: parse_optional_token_ids(&choice["token_ids"])?,
            logprobs: parse_logprobs(&choice["logprobs"])
                .ok_or(ResponseError::Malformed("malformed logprobs"))?,
            ..ParsedOutput::default()
        };
        for call in array_items(&delta["tool_calls"]) {
            output.tool_calls.extend(self.parse_tool_call(call)?);
        }

        let has_output = output != ParsedOutput::default();
        self.output_tokens = self.output_tokens.saturating_add(has_output.into());
        self.record_usage(&data["usage"]);
        for ids in [&data["prompt_token_ids"], &choice["prompt_token_ids"]] {
            self.prompt_token_ids.extend(parse_optional_token_ids(ids)?);
        }

        self.prompt_text = self
            .prompt_text
            .take()
            .or_else(|| first_text([&data["prompt_text"]]));

        if let Some(reason) = first_text([&choice["finish_reason"]]) {
            self.end = Some(parse_finish_reason(&reason)?);
            self.stop_string = first_text([&choice["stop_reason"], &choice["matched_stop"]]);
        }

        Ok(
            if has_output || self.output_tokens > self.forwarded_tokens {
                self.build_chunk(output)
            } else {
                ResponseChunk::default()
            },
        )
    }

    fn finish(&mut self) -> ResponseChunk {
        if self.end.is_none() {
            return ResponseChunk::default();
        }
        let output = ParsedOutput {
            stop_string: self.stop_string.take(),
            reasoning_tokens: self.reasoning_tokens.unwrap_or(0),
            ..ParsedOutput::default()
        };
        ResponseChunk {
            cached_tokens: self.cached_tokens,
            end: self.end.take(),
            ..self.build_chunk(output)
        }
    }
}

impl StreamParser {
    fn record_usage(&mut self, usage: &Value) {
        self.output_tokens = parse_count(&usage["completion_tokens"]).unwrap_or(self.output_tokens);
        self.prompt_tokens = parse_count(&usage["prompt_tokens"]).or(self.prompt_tokens);
        self.cached_tokens =
            parse_count(&usage["prompt_tokens_details"]["cached_tokens"]).or(self.cached_tokens);
        self.reasoning_tokens =
            parse_count(&usage["completion_tokens_details"]["reasoning_tokens"])
                .or(parse_count(&usage["reasoning_tokens"]))
                .or(self.reasoning_tokens);
    }

    fn build_chunk(&mut self, mut output: ParsedOutput) -> ResponseChunk {
        let previous = std::mem::replace(&mut self.forwarded_tokens, self.output_tokens);
        output.new_tokens = self.output_tokens.wrapping_sub(previous).cast_signed();
        output.prompt_tokens = self.prompt_tokens;
        output.prompt_token_ids = std::mem::take(&mut self.prompt_token_ids);
        output.prompt_text = self.prompt_text.take().unwrap_or_default();
        ResponseChunk {
            parsed: Some(Box::new(output)),
            ..ResponseChunk::default()
        }
    }

    /// Renumbers a tool call update. Some servers repeat a call's name in every update, and some
    /// give all calls the same index, so only a new index or a new ID starts a call.
    fn parse_tool_call(&mut self, call: &Value) -> Result<Option<ToolCallChunk>, ResponseError> {
        let server_index = call["index"].as_i64();
        let name = first_text([&call["function"]["name"]]);
        let id = first_text([&call["id"]]).filter(|_| name.is_some());
        let arguments = first_text([&call["function"]["arguments"]]);

        let known = self.tool_calls.iter().rposition(|(index, known_id)| {
            *index == server_index && (id.is_none() || id == *known_id)
        });
        if let Some(index) = known {
            return Ok(arguments.map(|arguments| ToolCallChunk {
                index: index as u32,
                id: None,
                name: None,
                arguments,
            }));
        }

        match (&name, &arguments) {
            (None, None) => return Ok(None),
            (None, Some(_)) => return Err(ResponseError::Malformed("a tool call without a name")),
            (Some(_), _) => self.tool_calls.push((server_index, id.clone())),
        }
        Ok(Some(ToolCallChunk {
            index: self.tool_calls.len() as u32 - 1,
            id,
            name,
            arguments: arguments.unwrap_or_default(),
        }))
    }
}

/// Returns the first value that is a non-empty string.
fn first_text<const N: usize>(values: [&Value; N]) -> Option<String> {
    let mut texts = values.into_iter().filter_map(Value::as_str);
    texts.find(|text| !text.is_empty()).map(str::to_owned)
}

fn parse_finish_reason(reason: &str) -> Result<StreamEnd, ResponseError> {
    match reason {
        "stop" | "tool_calls" => Ok(StreamEnd::Stop {
            has_stop_token: true,
        }),
        "length" | "repetition" | "content_filter" => Ok(StreamEnd::Length),
        other => Err(ResponseError::FinishReason(other.to_owned())),
    }
}

/// Parses the chat or the text completion format. Returns `None` if an entry is malformed.
fn parse_logprobs(logprobs: &Value) -> Option<Vec<TextLogprobs>> {
    let chat_token = |entry: &Value| TextLogprob::deserialize(entry).ok();
    let chat_entries = array_items(&logprobs["content"]).iter().map(|entry| {
        let top = array_items(&entry["top_logprobs"]).iter().map(chat_token);
        Some(TextLogprobs {
            sampled: chat_token(entry)?,
            top: top.collect::<Option<_>>()?,
        })
    });

    let text_token = |token: &str, logprob: &Value| TextLogprob {
        token: token.to_owned(),
        logprob: logprob.as_f64().map(|value| value as f32),
        bytes: None,
    };
    let tokens = array_items(&logprobs["tokens"]).iter().enumerate();
    let text_entries = tokens.map(|(index, token)| {
        let top = logprobs["top_logprobs"][index]
            .as_object()
            .into_iter()
            .flatten();
        Some(TextLogprobs {
            sampled: text_token(token.as_str()?, &logprobs["token_logprobs"][index]),
            top: top.map(|(token, value)| text_token(token, value)).collect(),
        })
    });

    chat_entries.chain(text_entries).collect()
}
