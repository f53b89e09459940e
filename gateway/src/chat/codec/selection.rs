//! Decides which codecs may serve a chat. The gateway's own is a fast path, for chats like the
//! [probes](super::probes) on which it has agreed with the engine.

use serde_json::Value;
use starling_protocol::codec::{CodecDifference, CodecReport};
use starling_protocol::extra_params::LOGPROB_TOKEN_IDS;
use starling_protocol::pass_through::ProcessingMode;

use crate::chat::render::PromptEnd;
use crate::chat::request::ChatRequest;
use crate::chat::request::generation::GenerationRequest;
use crate::chat::request::messages::has_media;
use crate::chat::request::template_params::REASONING_SWITCHES;
use crate::chat::request::tools::{DeclaredFields, ToolChoice, ToolPolicy};

/// The sides that render a request and parse its output. Also the `codec` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum CodecPath {
    /// The gateway renders and parses.
    Gateway,
    /// The gateway renders the prompt, if it agrees with the engine on the chat's outline. The engine
    /// sets the sampling parameters and parses.
    EngineParser,
    /// The gateway parses. The engine renders the prompt, unless both agree on the chat's outline.
    EngineRenderer,
    /// The engine renders and parses, and the request runs on token IDs.
    Engine,
    /// The engine's own API serves the request.
    PassThrough,
}

/// What the engine offers for one chat.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EngineOffer {
    /// It renders and parses on its token routes.
    TokenRoutes,
    /// It only parses, because to render it would decode every image again in each turn.
    Parsing,
    /// It renders, but has no route to parse.
    Rendering,
    /// Only its chat API serves the chat.
    ChatApi,
}

/// How far the gateway's codec is known to agree with the engine on one chat.
#[derive(Clone, Copy)]
enum Agreement {
    /// The gateway can do all of the work.
    Full,
    /// The prompts of the probes matched, but the outputs did not, or the chat is unlike the probes.
    Partial,
    /// The gateway would render another prompt.
    None,
}

/// The paths to try, in order.
#[rustfmt::skip]
const fn paths(engine: EngineOffer, agreement: Agreement) -> &'static [CodecPath] {
    use Agreement::{Full, None, Partial};
    use CodecPath::{Engine, EngineParser, EngineRenderer, Gateway, PassThrough};
    use EngineOffer::{ChatApi, Parsing, Rendering, TokenRoutes};

    match (engine, agreement) {
        (TokenRoutes,       Full)    => &[Gateway, Engine],
        (TokenRoutes,       Partial) => &[EngineParser, Engine, Gateway],
        (TokenRoutes,       None)    => &[Engine],
        (_,                 Full)    => &[Gateway, PassThrough],
        (Rendering,         Partial) => &[EngineRenderer, Gateway, PassThrough],
        (Rendering,         None)    => &[EngineRenderer, PassThrough],
        (Parsing,           Partial) => &[EngineParser, PassThrough],
        (ChatApi,           Partial) => &[PassThrough, Gateway],
        (Parsing | ChatApi, None)    => &[PassThrough],
    }
}

impl CodecPath {
    /// Returns whether a model in `mode` can take this path.
    pub(crate) fn is_allowed_in(self, mode: ProcessingMode) -> bool {
        match self {
            Self::Gateway | Self::EngineParser | Self::EngineRenderer => mode.has_tokenizer(),
            Self::Engine => true,
            Self::PassThrough => mode != ProcessingMode::Gateway,
        }
    }
}

/// Returns the paths to try, in order.
pub(crate) fn select(request: &GenerationRequest, report: &CodecReport) -> &'static [CodecPath] {
    match request {
        GenerationRequest::Chat(chat) => select_for_chat(chat, report),
        // A text completion has neither a template nor parsers on which the sides could differ.
        GenerationRequest::Completion(_) => paths(EngineOffer::ChatApi, Agreement::Full),
    }
}

/// Like [`select`], for a chat.
pub(crate) fn select_for_chat(chat: &ChatRequest, report: &CodecReport) -> &'static [CodecPath] {
    let difference = report.difference(has_tools(chat));
    let prompts_match = difference != Some(CodecDifference::Prompt);
    let has_media = has_media(&chat.messages);
    let is_refused = report.refuses_tools && !chat.tools.definitions.is_empty();
    let starts_reply = chat.prompt_end == PromptEnd::GenerationPrompt;

    let engine =
        if report.renders_prompts && starts_reply && !(has_media || is_refused && prompts_match) {
            EngineOffer::Rendering
        } else if !report.has_token_routes || needs_chat_api(chat) {
            EngineOffer::ChatApi
        } else if has_media {
            EngineOffer::Parsing
        } else {
            EngineOffer::TokenRoutes
        };

    // An outline shows neither where the engine would truncate, nor whether a continued message
    // has ended its reasoning.
    let needs_whole_prompt = chat.params.prompt.truncation.is_some() || !starts_reply;
    if !prompts_match || (engine == EngineOffer::TokenRoutes && needs_whole_prompt) {
        return paths(engine, Agreement::None);
    }

    let is_gateway_enough = match engine {
        EngineOffer::Rendering => is_like_probes(chat),
        // The engine could not parse the output better.
        _ if is_refused || !report.has_token_routes => true,
        // The gateway matches stop strings only in the content.
        _ => difference.is_none() && chat.params.stop_strings.is_empty() && is_like_probes(chat),
    };
    if is_gateway_enough {
        paths(engine, Agreement::Full)
    } else {
        paths(engine, Agreement::Partial)
    }
}

pub(crate) fn has_tools(chat: &ChatRequest) -> bool {
    let has_calls = |message: &Value| message["role"] == "tool" || message["tool_calls"].is_array();
    let num_tools = chat.tools.definitions.len() + chat.tools.disabled.len();
    num_tools > 0 || chat.messages.iter().any(has_calls)
}

/// Returns whether the token routes lack a feature of the request.
fn needs_chat_api(chat: &ChatRequest) -> bool {
    let params = &chat.params;
    // After a failover, the gateway cannot find the text at which stop strings begin to count.
    let delays_stop = params.min_tokens > 0 && !params.stop_strings.is_empty();
    let output = params.output;
    delays_stop
        || output.tokens_as_ids
        || output.echo
        || output.prompt_text
        || output.prompt_logprobs.is_some()
        || params.extra.contains(LOGPROB_TOKEN_IDS)
}

fn is_like_probes(chat: &ChatRequest) -> bool {
    let is_plain_message = |(index, message): (usize, &Value)| {
        let role = message["role"].as_str().unwrap_or_default();
        let has_parts = message["content"].is_array() && !has_media(std::slice::from_ref(message));
        let is_expected = matches!(
            (role, index),
            ("system", 0) | ("user" | "assistant" | "tool", _)
        );
        is_expected && !has_parts && message["name"].is_null()
    };
    let is_plain_tool =
        |tool: &ToolPolicy| tool.is_allowed && tool.declared == DeclaredFields::USUAL;
    let is_switch = |(name, value): (&String, &Value)| {
        REASONING_SWITCHES.contains(&name.as_str()) && value.is_boolean()
    };

    let tools = &chat.tools;
    let is_reply_due = chat
        .messages
        .last()
        .is_some_and(|last| last["role"] != "assistant");
    is_reply_due
        && chat.messages.iter().enumerate().all(is_plain_message)
        && chat
            .template_kwargs
            .as_object()
            .into_iter()
            .flatten()
            .all(is_switch)
        && chat.prompt_end == PromptEnd::GenerationPrompt
        && chat.params.prompt == Default::default()
        && chat.params.structured_output.is_none()
        && tools.policies.iter().all(is_plain_tool)
        && tools.choice == ToolChoice::Auto
        && tools.disabled.is_empty()
        && tools.parallel
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::CodecPath::*;
    use super::*;
    use crate::RequestLimits;

    fn first_path(mut body: Value, change: fn(&mut CodecReport)) -> CodecPath {
        body["model"] = "m".into();
        if body["messages"].is_null() {
            body["messages"] = json!([{"role": "user", "content": "Hi"}]);
        }
        let chat = ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default());

        let mut report = CodecReport {
            has_token_routes: true,
            ..CodecReport::default()
        };
        change(&mut report);
        select_for_chat(&chat.unwrap(), &report)[0]
    }

    fn with_tool() -> Value {
        let function = json!({"name": "f", "description": "d", "parameters": {}});
        json!({"tools": [{"type": "function", "function": function}]})
    }

    #[test]
    fn engine_takes_over_only_the_part_that_differs() {
        let output = |it: &mut CodecReport| it.tool_difference = Some(CodecDifference::Output);
        let prompt = |it: &mut CodecReport| it.tool_difference = Some(CodecDifference::Prompt);

        assert_eq!(first_path(with_tool(), |_| {}), Gateway);
        assert_eq!(first_path(with_tool(), output), EngineParser);
        assert_eq!(first_path(with_tool(), prompt), Engine);
        assert_eq!(first_path(json!({}), prompt), Gateway);
    }

    #[test]
    fn engine_checks_what_no_probe_covers() {
        for body in [
            json!({"reasoning_effort": "low"}),
            json!({"response_format": {"type": "json_object"}}),
            json!({"messages": [{"role": "developer", "content": "Hi"}]}),
            json!({"tools": [{"type": "function", "function": {"name": "f"}}]}),
        ] {
            assert_eq!(first_path(body.clone(), |_| {}), EngineParser, "{body}");
            assert_eq!(first_path(body, |it| it.has_token_routes = false), Gateway);
        }
    }

    #[test]
    fn engine_sees_all_of_a_continued_message() {
        let messages = [("user", "Hi"), ("assistant", "<think>Hm.</think>")];
        let messages = messages.map(|(role, content)| json!({"role": role, "content": content}));
        let body = json!({
            "messages": messages,
            "continue_final_message": true,
            "add_generation_prompt": false,
        });
        assert_eq!(first_path(body, |_| {}), Engine);
    }

    #[test]
    fn listed_logprobs_need_the_engines_chat_api() {
        let body = json!({"logprobs": true, "logprob_token_ids": [1]});
        let path = first_path(body, |it| {
            it.chat_difference = Some(CodecDifference::Prompt)
        });
        assert_eq!(path, PassThrough);
    }

    #[test]
    fn other_prompts_pass_through_without_token_routes() {
        let path = first_path(json!({}), |report| {
            report.has_token_routes = false;
            report.chat_difference = Some(CodecDifference::Prompt);
        });
        assert_eq!(path, PassThrough);
    }

    #[test]
    fn engine_that_only_renders_keeps_other_prompts_on_the_token_path() {
        let change = |report: &mut CodecReport| {
            report.has_token_routes = false;
            report.renders_prompts = true;
            report.tool_difference = Some(CodecDifference::Prompt);
        };

        assert_eq!(first_path(json!({}), change), Gateway);
        assert_eq!(first_path(with_tool(), change), EngineRenderer);
        assert_eq!(
            first_path(json!({"reasoning_effort": "low"}), change),
            EngineRenderer
        );
    }

    #[test]
    fn gateway_serves_the_tools_that_the_engine_refuses() {
        let path = first_path(with_tool(), |report| {
            report.refuses_tools = true;
            report.chat_difference = Some(CodecDifference::Output);
        });
        assert_eq!(path, Gateway);
    }
}
