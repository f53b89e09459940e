//! The chats and outputs on which a worker compares the gateway's codec with its engine's.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_ids::TokenId;
use starling_protocol::codec::{CodecProbe, ProbeMessage, ProbeOutput};
use starling_protocol::sampling::{FinishReason, SampledToken};
use starling_protocol::tokenizer::TokenizerBundle;

use crate::RequestLimits;
use crate::chat::parse::parser_choice::ParserChoice;
use crate::chat::parse::tool_parsers::{ToolFormat, ToolParserConfig};
use crate::chat::parse::{
    AggregatedOutput, ChoiceDecoder, ChoiceDelta, MessageParserConfig, PostprocessConfig,
};
use crate::chat::preprocessed::configure_postprocessing;
use crate::chat::render::chat_template::render_tool_calls::render_tool_call;
use crate::chat::render::{Conversation, EncodeOptions, ModelTokenizer, WorkBudget};
use crate::chat::request::ChatRequest;
use crate::metrics::fallback::MuteGuard;

/// See [`starling_protocol::codec::BuildProbes`].
pub fn build_probes(bundle: &TokenizerBundle, unix_s: i64) -> Vec<CodecProbe> {
    // Some outputs are malformed on purpose.
    let _muted = MuteGuard::new();
    let budget = WorkBudget::default();
    let Ok(tokenizer) = ModelTokenizer::load(bundle, Default::default(), &budget) else {
        return Vec::new();
    };

    let options = EncodeOptions {
        context_length: u32::MAX as usize,
        cache_salt: None,
        budget,
    };
    let prober = Prober {
        tokenizer,
        options,
        unix_s,
    };
    list_chats()
        .into_iter()
        .map(|chat| prober.run(chat))
        .collect()
}

/// Lists the requests, plainest first.
fn list_chats() -> Vec<Value> {
    let system = json!({"role": "system", "content": "Be brief."});
    let user = json!({"role": "user", "content": " Is <b> & 1234 \"naïve\"?\n"});
    let plain = json!({"role": "assistant", "content": "No. "});
    let reasoned = json!({"role": "assistant", "content": "No.", "reasoning": "Hm."});

    let properties =
        json!({"q": {"type": "string", "description": "é <"}, "n": {"type": "integer"}});
    let parameters = json!({"type": "object", "properties": properties, "required": ["q"]});
    let function = json!({"name": "find", "description": "Finds.", "parameters": parameters});
    let tools = json!([{"type": "function", "function": function}]);

    // Mistral's templates require IDs of nine characters.
    let [first, second] = ["call00001", "call00002"].map(|id| {
        let arguments = r#"{"q":"é \"a\"","n":2,"x":0.5,"b":true,"z":null,"o":{"l":[1,"é"]}}"#;
        let function = json!({"name": "find", "arguments": arguments});
        let result = json!({"role": "tool", "tool_call_id": id, "content": "{\"a\": 1}\n"});
        (
            json!({"id": id, "type": "function", "function": function}),
            result,
        )
    });
    let call = json!({"role": "assistant", "tool_calls": [first.0], "reasoning": "Hm."});
    let calls =
        json!({"role": "assistant", "content": "On it.", "tool_calls": [first.0, second.0]});

    let mut chats = vec![
        json!({"messages": [user]}),
        json!({"messages": [system, user, plain, user]}),
        json!({"messages": [user, reasoned, user, user]}),
        json!({"messages": [user, reasoned, user]}),
        json!({"tools": tools, "messages": [user]}),
        json!({"tools": tools, "messages": [system, user, call, first.1]}),
        json!({"tools": tools, "messages": [user, calls, first.1, second.1, reasoned, user]}),
    ];
    for name in crate::chat::request::template_params::REASONING_SWITCHES {
        let switch = |is_on| json!({"messages": [user], "chat_template_kwargs": {name: is_on}});
        chats.extend([true, false].map(switch));
    }
    chats
}

/// Lists outputs in the model's formats, each with a name.
fn list_outputs(config: &MessageParserConfig) -> Vec<(&'static str, String)> {
    let reasoning = config.reasoning;
    let [open, close] = reasoning.map_or(["<think>", "</think>"], |it| *it.format.tags());
    let is_open = reasoning.is_some_and(|it| it.starts_in_reasoning);
    let thought = format!("{}\nHm, é.\n", if is_open { "" } else { open });

    let Some(tools) = &config.tools else {
        let call = render_tool_call(ToolFormat::Hermes, "find", &json!({}));
        return vec![
            ("content", " It is é.\n".to_owned()),
            ("reasoning", format!("{thought}{close}\n\nYes.")),
            ("unclosed reasoning", thought),
            ("call without tools", call),
        ];
    };

    let render = |name, arguments| render_tool_call(tools.format, name, &arguments);
    let call = render("find", json!({"q": "é \"a\"\n", "n": 2}));
    let keep_chars = |count| String::from_iter(call.chars().take(count));
    let num_chars = call.chars().count();
    let outputs = [
        ("content", "Yes.\n".to_owned()),
        ("call", call.clone()),
        (
            "calls among content",
            format!("On it.\n{call}\n{call}\nDone."),
        ),
        ("call without spaces", call.replace("\": ", "\":")),
        (
            "mistyped argument",
            render("find", json!({"q": 1, "n": "2"})),
        ),
        ("undeclared tool", render("other", json!({}))),
        ("unclosed call", keep_chars(num_chars - 1)),
        ("truncated call", keep_chars(num_chars * 2 / 3)),
        ("malformed call", call.replacen('"', "", 1)),
    ];
    let prefix = if is_open { close } else { "" };
    let outputs = outputs
        .into_iter()
        .map(|(name, text)| (name, format!("{prefix}{text}")));
    outputs
        .chain([("call in reasoning", format!("{thought}{call}"))])
        .collect()
}

struct Prober {
    tokenizer: ModelTokenizer,
    options: EncodeOptions,
    unix_s: i64,
}

impl Prober {
    fn run(&self, request: Value) -> CodecProbe {
        let mut body = request.clone();
        body["model"] = "probe".into();
        let chat = ChatRequest::parse(body.to_string().as_bytes(), &RequestLimits::default());
        let chat = chat.expect("the probes are valid");

        let parsers = self.tokenizer.parsers();
        let format = parsers.tool_format(ParserChoice::Auto);
        let has_tools = !chat.tools.definitions.is_empty();
        let has_parsers =
            !parsers.lacks_reasoning_parser(ParserChoice::Auto) && (format.is_ok() || !has_tools);
        let format = format.unwrap_or_default();

        let conversation = Conversation {
            messages: chat.messages,
            tools: chat.tools.definitions,
            template_kwargs: chat.template_kwargs,
            end: chat.prompt_end,
        };
        let prompt_format = parsers.prompt_tool_format(format);
        let prompt =
            (self.tokenizer).encode_chat(conversation, prompt_format, self.unix_s, &self.options);
        let Ok(prompt) = prompt else {
            return CodecProbe {
                request,
                prompt: None,
                outputs: None,
            };
        };

        let config = MessageParserConfig {
            reasoning: parsers.reasoning_config(
                parsers.evident_reasoning(),
                &prompt.suffix,
                chat.prompt_end,
            ),
            tools: format.filter(|_| has_tools).map(|format| ToolParserConfig {
                format,
                tools: chat.tools.available,
                single_call: false,
                first_call_number: 0,
            }),
            has_constrained_content: false,
        };
        let texts = list_outputs(&config).into_iter();
        let config = Arc::new(configure_postprocessing(
            &self.tokenizer,
            &chat.params,
            config,
        ));
        let outputs = texts.map(|(name, text)| {
            let mut token_ids = self
                .tokenizer
                .encode_completion(&text, &self.options)
                .ok()?;
            token_ids.drain(..usize::from(self.tokenizer.added_bos().is_some()));
            let message = parse(&config, &token_ids);
            Some(ProbeOutput {
                name,
                token_ids,
                message,
            })
        });

        CodecProbe {
            request,
            prompt: Some(prompt.ids),
            outputs: outputs.collect::<Option<_>>().filter(|_| has_parsers),
        }
    }
}

fn parse(config: &Arc<PostprocessConfig>, token_ids: &[TokenId]) -> Option<ProbeMessage> {
    let tokens = Vec::from_iter(
        token_ids
            .iter()
            .copied()
            .map(SampledToken::without_logprobs),
    );
    let mut decoder = ChoiceDecoder::new(config.clone());
    let mut delta = ChoiceDelta::default();
    decoder.push(&tokens, None, &mut delta);
    decoder.push(&[], Some(FinishReason::Stop), &mut delta);

    let mut aggregated = AggregatedOutput::new(1);
    aggregated.append(0, &mut delta);
    let output = aggregated.outputs.pop().filter(|_| !decoder.has_failed())?;
    let calls = output.tool_calls.into_iter();
    Some(ProbeMessage {
        reasoning: output.reasoning,
        content: output.text,
        tool_calls: calls.map(|call| (call.name, call.arguments)).collect(),
    })
}
