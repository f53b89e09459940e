//! Has vLLM parse output tokens, through `/v1/chat/completions/derender`.

use serde_json::{Map, Value, json};
use starling_ids::TokenId;
use starling_protocol::codec::RenderedChat;
use starling_protocol::pass_through::ParsedOutput;

use crate::shared::api::capabilities::OutputParser;
use crate::shared::protocol::json_fields::parse_count;
use crate::shared::protocol::stream_parser::StreamParser;
use crate::shared::protocol::types::{HttpRequest, ResponseError, ResponseParser};

const PATH: &str = "/v1/chat/completions/derender";

/// The sampling parameters that affect detokenization. vLLM refuses `stop` in a stream.
const TEXT_PARAMS: [&str; 6] = [
    "ignore_eos",
    "include_stop_str_in_output",
    "min_tokens",
    "skip_special_tokens",
    "spaces_between_special_tokens",
    "stop_token_ids",
];

/// Returns the fields that vLLM has rendered.
pub(super) fn parse_fields(chat: &RenderedChat) -> Map<String, Value> {
    let mut fields: Map<_, _> = serde_json::from_str(&chat.fields).unwrap_or_default();
    // vLLM would hide the token IDs along with the reasoning, so the gateway hides it instead.
    if let Some(Value::Object(context)) = fields.get_mut("parse_context") {
        context.insert("include_reasoning".to_owned(), true.into());
    }
    fields
}

/// Parses one message. The route is stateless, so each call carries the prompt and all output.
struct Derenderer {
    prompt: Vec<TokenId>,
    chat: RenderedChat,
    stream_state: Value,
    deltas: StreamParser,
}

pub(super) fn create_parser(prompt: Vec<TokenId>, chat: &RenderedChat) -> Box<dyn OutputParser> {
    Box::new(Derenderer {
        prompt,
        chat: chat.clone(),
        stream_state: Value::Null,
        deltas: StreamParser::default(),
    })
}

impl OutputParser for Derenderer {
    fn build_request(&mut self, token_ids: &[TokenId], last_choice: &Value) -> HttpRequest {
        let mut output = json!({"choices": [{
            "index": 0,
            "token_ids": token_ids,
            "finish_reason": last_choice["finish_reason"],
            "stop_reason": last_choice["stop_reason"],
        }]});
        if !last_choice.is_null() {
            // Makes vLLM count the reasoning tokens of a stream.
            output["usage"] = json!({});
        }

        let mut body = json!({"stream": self.chat.is_streamed, "prompt_token_ids": self.prompt});
        body["chat_request"] = build_chat_request(&parse_fields(&self.chat).into());
        if self.chat.is_streamed {
            body["generate_chunk"] = output;
            body["stream_state"] = self.stream_state.take();
        } else {
            body["generate_response"] = output;
        }
        HttpRequest::new(PATH, body)
    }

    fn parse_response(&mut self, response: &Value) -> Result<ParsedOutput, ResponseError> {
        self.stream_state = response["stream_state"].clone();
        let event = response.get("chunk").unwrap_or(response);
        let choice = &event["choices"][0];
        let delta = choice.get("delta").or(choice.get("message"));
        let mut delta = delta
            .ok_or(ResponseError::Missing("the parsed message"))?
            .clone();

        // The calls of a whole message have no index, and a model may repeat an ID.
        if let Some(Value::Array(calls)) = delta.get_mut("tool_calls") {
            for (index, call) in calls
                .iter_mut()
                .filter_map(Value::as_object_mut)
                .enumerate()
            {
                call.entry("index").or_insert(index.into());
            }
        }

        let chunk = (self.deltas).parse_event(&json!({"choices": [{"delta": delta}]}))?;
        let details = &event["usage"]["completion_tokens_details"];
        Ok(ParsedOutput {
            new_tokens: 0,
            reasoning_tokens: parse_count(&details["reasoning_tokens"]).unwrap_or(0),
            ..*chunk.parsed.unwrap_or_default()
        })
    }
}

/// Builds a chat with the fields that vLLM gives its parsers on the token path.
fn build_chat_request(fields: &Value) -> Value {
    let mut request = fields["parse_context"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    for name in TEXT_PARAMS {
        let value = fields["sampling_params"].get(name);
        request.extend(value.map(|value| (name.to_owned(), value.clone())));
    }

    // Some models number their calls across the conversation.
    let num_calls = request.remove("history_tool_call_cnt");
    let num_calls = num_calls.as_ref().and_then(parse_count).unwrap_or(0);
    let call = json!({"id": "0", "type": "function", "function": {"name": "f", "arguments": "{}"}});
    let history = json!([{"role": "assistant", "tool_calls": vec![call; num_calls as usize]}]);
    request.insert("messages".to_owned(), history);
    request.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_with_the_same_id_stay_separate() {
        let chat = RenderedChat {
            fields: "{}".to_owned(),
            grammar_hash: None,
            is_streamed: false,
            skips_special_tokens: false,
        };
        let call = json!({"id": "functions.f:0", "function": {"name": "f", "arguments": "{}"}});
        let response = json!({"choices": [{"message": {"tool_calls": [call, call]}}]});

        let output = create_parser(Vec::new(), &chat).parse_response(&response);

        let calls = output.unwrap().tool_calls;
        let calls = Vec::from_iter(calls.iter().map(|it| (it.index, it.arguments.as_str())));
        assert_eq!(calls, [(0, "{}"), (1, "{}")]);
    }
}
