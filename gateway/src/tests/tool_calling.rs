//! Tools and thoughts through the whole gateway: what the worker is asked, and what the client reads, streamed or not.

use std::sync::Arc;

use serde_json::Value;
use serde_json::json;
use starling_protocol::sampling::FinishReason;
use starling_protocol::structured_output::Guide;

use super::client::Local;
use super::client::Reply;
use crate::GatewayConfig;
use crate::ParserChoice;
use crate::fixtures::IM_END;
use crate::fixtures::byte;
use crate::fixtures::cluster::Cluster;
use crate::fixtures::cluster::Plan;
use crate::fixtures::frame;

fn saying(text: &'static str, finish: FinishReason) -> Arc<Cluster> {
    Cluster::new(move |_| Plan::text(text, finish))
}

fn weather() -> Value {
    let city = json!({"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]});
    json!([{"type": "function", "function": {"name": "weather", "description": "of a city", "parameters": city}}])
}

/// The message that a client puts together from a stream, as the SDKs do, and its finish reason.
fn folded(reply: &Reply, choice: u64) -> (Value, Value) {
    let (mut message, mut finish) =
        (json!({"role": null, "content": "", "reasoning_content": "", "tool_calls": []}), json!(null));
    for event in reply.events() {
        for news in event["choices"].as_array().into_iter().flatten().filter(|news| news["index"] == choice) {
            assert!(finish.is_null(), "news after the end: {news}");
            finish = news["finish_reason"].clone();
            let delta = &news["delta"];
            for field in ["content", "reasoning_content"] {
                let text = message[field].as_str().expect("text").to_owned() + delta[field].as_str().unwrap_or("");
                message[field] = text.into();
            }
            if delta["role"].is_string() {
                message["role"] = delta["role"].clone();
            }
            for call in delta["tool_calls"].as_array().into_iter().flatten() {
                let calls = message["tool_calls"].as_array_mut().expect("a list");
                if call["id"].is_string() {
                    assert_eq!((&call["index"], &call["type"]), (&json!(calls.len()), &json!("function")));
                    assert_eq!(call["function"]["arguments"], "", "the name comes first, alone");
                    let mut begun = call.clone();
                    begun.as_object_mut().expect("an object").shift_remove("index");
                    calls.push(begun);
                } else {
                    let call = (&call["index"], call["function"]["arguments"].as_str().expect("more arguments"));
                    let arguments = &mut calls[call.0.as_u64().expect("a number") as usize]["function"]["arguments"];
                    *arguments = (arguments.as_str().expect("text").to_owned() + call.1).into();
                }
            }
        }
    }
    (message, finish)
}

/// The same answer both ways, without the ids of its calls, which are checked and differ.
async fn both_ways(local: &Local, mut fields: Value) -> (Value, Value) {
    let plain = |message: &mut Value| {
        for call in message.get_mut("tool_calls").and_then(Value::as_array_mut).into_iter().flatten() {
            let id = call["id"].take();
            assert!(
                id.as_str().is_some_and(|id| id.len() == 9 && id.bytes().all(|b| b.is_ascii_alphanumeric())),
                "{id}"
            );
        }
    };
    let whole = local.chat(fields.clone()).await.json();
    fields["stream"] = json!(true);
    let (mut streamed, finish) = folded(&local.chat(fields).await, 0);
    let choice = &whole["choices"][0];
    let mut message = choice["message"].clone();
    plain(&mut message);
    plain(&mut streamed);
    for field in ["content", "reasoning_content", "tool_calls"] {
        let empty = |value: &Value| value.is_null() || *value == "" || *value == json!([]);
        let (one, other) = (&message[field], &streamed[field]);
        assert!(one == other || (empty(one) && empty(other)), "{field}: {one} {other}");
    }
    assert_eq!(choice["finish_reason"], finish);
    (message, finish)
}

#[tokio::test]
async fn a_model_that_calls_a_tool_gives_tool_calls_both_ways() {
    let said = "I look.\n<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"Köln\"}}\n</tool_call>\n\
        <tool_call>\n{\"name\": \"weather\", \"arguments\": {}}\n</tool_call>";
    let cluster = saying(said, FinishReason::Stop);
    let local = Local::new(&cluster);
    let (message, finish) = both_ways(&local, json!({"tools": weather()})).await;
    let call = |arguments: &str| json!({"id": null, "type": "function", "function": {"name": "weather", "arguments": arguments}});
    let expected = json!({"role": "assistant", "content": "I look.", "refusal": null,
        "tool_calls": [call("{\"city\": \"Köln\"}"), call("{}")]});
    assert_eq!((message, finish), (expected, json!("tool_calls")));
    let asked = String::from_utf8(cluster.calls()[0].spec.prompt.iter().map(|id| id.saturating_sub(3) as u8).collect());
    let listed = r#"{"type": "function", "function": {"name": "weather", "description": "of a city", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}}}"#;
    assert!(asked.expect("text").contains(listed));
    // One call at most, and the worker stops there.
    let cluster = Cluster::new(move |_| Plan::hang(said.bytes().map(|b| frame(0, &[byte(b)], None)).collect()));
    let (message, finish) =
        both_ways(&Local::new(&cluster), json!({"tools": weather(), "parallel_tool_calls": false})).await;
    assert_eq!((message["tool_calls"].as_array().map(Vec::len), finish), (Some(1), json!("tool_calls")));
    cluster.running(0).await;
}

#[tokio::test]
async fn without_tools_or_their_parser_a_call_is_text() {
    let said = "<tool_call>{\"name\": \"weather\"}</tool_call>";
    let cluster = saying(said, FinishReason::Stop);
    let (auto, off) =
        (GatewayConfig::default(), GatewayConfig { tool_parser: ParserChoice::None, ..Default::default() });
    for (config, fields) in [
        (auto.clone(), json!({})),
        (auto, json!({"tools": weather(), "tool_choice": "none"})),
        (off, json!({"tools": weather()})),
    ] {
        let (message, finish) = both_ways(&Local::with(&cluster, config), fields).await;
        assert_eq!((&message["content"], &message["tool_calls"], finish), (&json!(said), &Value::Null, json!("stop")));
    }
}

#[tokio::test]
async fn txt_11_a_call_cut_by_length_is_the_same_both_ways() {
    let cluster = saying("<tool_call>{\"name\": \"weather\", \"arguments\": {\"city\": \"Kö", FinishReason::Length);
    let (message, finish) = both_ways(&Local::new(&cluster), json!({"tools": weather()})).await;
    assert_eq!((&message["content"], finish), (&Value::Null, json!("length")));
    assert_eq!(message["tool_calls"][0]["function"]["arguments"], "{\"city\": \"Kö");
}

#[tokio::test]
async fn thoughts_are_parted_from_the_answer_and_counted() {
    let cluster = saying("<think>\nhm\n</think>\n\nYes.", FinishReason::Stop);
    let config = GatewayConfig { reasoning_parser: "qwen3".parse().expect("a name"), ..Default::default() };
    let local = Local::with(&cluster, config);
    let (message, finish) = both_ways(&local, json!({})).await;
    let expected = json!({"role": "assistant", "content": "Yes.", "refusal": null, "reasoning_content": "hm"});
    assert_eq!((message, finish), (expected, json!("stop")));
    let usage = &local.chat(json!({})).await.json()["usage"];
    assert_eq!(usage["completion_tokens_details"], json!({"reasoning_tokens": "<think>\nhm\n</think>".len()}));
    // The template of the test model opens the thoughts itself when it is asked to, and they go on as text otherwise.
    let cluster = saying("hm</think>Yes.", FinishReason::Stop);
    let fields = json!({"chat_template_kwargs": {"enable_thinking": true}, "logprobs": true});
    let (message, _) = both_ways(&Local::new(&cluster), fields.clone()).await;
    assert_eq!((&message["reasoning_content"], &message["content"]), (&json!("hm"), &json!("Yes.")));
    let off = GatewayConfig { reasoning_parser: ParserChoice::None, ..Default::default() };
    let (message, _) = both_ways(&Local::with(&cluster, off), fields).await;
    assert_eq!(message["content"], "hm</think>Yes.");
}

#[tokio::test]
async fn txt_12_log_probabilities_have_every_token_once_whatever_part_it_is() {
    let said = "<think>a</think>b <tool_call>{\"name\": \"weather\"}</tool_call>";
    let frames: Vec<_> = said
        .as_bytes()
        .chunks(7)
        .map(|part| frame(0, &part.iter().map(|b| byte(*b)).collect::<Vec<_>>(), None))
        .collect();
    let end = frame(0, &[IM_END], Some(FinishReason::Stop));
    let cluster = Cluster::new(move |_| Plan::frames(frames.iter().cloned().chain([end.clone()]).collect()));
    let local = Local::new(&cluster);
    let fields = json!({"tools": weather(), "logprobs": true, "stream": true});
    let streamed = local.chat(fields).await.events();
    let entries = streamed.iter().filter_map(|event| event["choices"][0]["logprobs"]["content"].as_array()).flatten();
    let text: Vec<u8> = entries.map(|entry| entry["bytes"][0].as_u64().expect("a byte") as u8).collect();
    assert_eq!(String::from_utf8(text).expect("text"), said);
    let whole = local.chat(json!({"tools": weather(), "logprobs": true})).await.json();
    assert_eq!(whole["choices"][0]["logprobs"]["content"].as_array().map(Vec::len), Some(said.len()));
}

#[tokio::test]
async fn req_06_a_reply_goes_back_into_the_next_prompt_as_the_model_said_it() {
    let said = "I look.<tool_call>{\"name\": \"weather\", \"arguments\": {\"city\": \"Köln\"}}</tool_call>";
    let cluster = saying(said, FinishReason::Stop);
    let local = Local::new(&cluster);
    let reply = local.chat(json!({"tools": weather()})).await.json()["choices"][0]["message"].clone();
    let result = json!({"role": "tool", "tool_call_id": reply["tool_calls"][0]["id"], "content": "rain<|im_end|>"});
    let messages = json!([{"role": "user", "content": "hi"}, reply, result]);
    assert_eq!(local.chat(json!({"tools": weather(), "messages": messages})).await.status, 200);
    let prompts: Vec<_> = cluster.calls().into_iter().map(|call| call.spec.prompt).collect();
    let first = prompts[0].iter().copied().chain(said.bytes().map(byte)).chain([IM_END]);
    assert!(first.eq(prompts[1][..prompts[0].len() + said.len() + 1].iter().copied()), "the cached prefix goes on");
    // REQ-16: the result's control token is text.
    assert!(prompts[1].windows(10).any(|ids| ids.iter().copied().eq("<|im_end|>".bytes().map(byte))));
}

#[tokio::test]
async fn req_15_a_forced_call_is_a_grammar_for_the_worker() {
    let cluster = saying(
        "<tool_call>\n{\"name\": \"weather\", \"arguments\": {\"city\": \"x\"}}\n</tool_call>",
        FinishReason::Stop,
    );
    let local = Local::new(&cluster);
    for choice in [json!("required"), json!({"type": "function", "function": {"name": "weather"}})] {
        let (message, finish) = both_ways(&local, json!({"tools": weather(), "tool_choice": choice})).await;
        assert_eq!((message["tool_calls"].as_array().map(Vec::len), finish), (Some(1), json!("tool_calls")));
    }
    let guides: Vec<_> = cluster.calls().into_iter().map(|call| call.spec.guide.expect("a guide")).collect();
    let Guide::Grammar(any) = &guides[0] else { panic!("{:?}", guides[0]) };
    assert!(any.starts_with("start: call (\"\\n\" call)*\ncall: call_0\ncall_0: \"<tool_call>\\n{"), "{any}");
    assert!(any.contains("\narguments_0: %json {\"type\":\"object\",\"properties\""), "{any}");
    assert!(matches!(&guides[2], Guide::Grammar(one) if one.starts_with("start: call\n")), "{:?}", guides[2]);
    let form = json!({"tools": weather(), "response_format": {"type": "json_object"}});
    assert_eq!(local.chat(form).await.error_param().as_deref(), Some("response_format"));
}

#[tokio::test]
async fn a_model_whose_calls_nobody_reads_is_not_given_tools() {
    let template = "{{ tools }}{% for m in messages %}{% for c in m.tool_calls or [] %}<<{{ c.function.name }} \
        {{ c.function.arguments | tojson }}>>{% endfor %}{{ m.content }}{% endfor %}";
    let cluster = Cluster::templated(template, |_| Plan::text("x", FinishReason::Stop));
    let refused = Local::new(&cluster).chat(json!({"tools": weather()})).await;
    assert_eq!((refused.status.as_u16(), refused.error_param().as_deref()), (400, Some("tools")));
    let config = GatewayConfig { tool_parser: ParserChoice::None, ..Default::default() };
    assert_eq!(Local::with(&cluster, config).chat(json!({"tools": weather()})).await.status, 200);
}
