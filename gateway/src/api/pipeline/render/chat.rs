//! Renders a chat on each codec path that has token IDs.

use itertools::Itertools;
use starling_ids::TokenId;
use starling_protocol::media::toggle_marks;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::pass_through::ProcessingMode;
use starling_protocol::sampling::OmittedParams;

use super::engine_codec::{self, OwnRendering};
use super::media::PromptResolver;
use super::prompt_output::{self, PromptTexts};
use crate::ParserChoice;
use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through::request::body_bytes;
use crate::chat::codec::rendering::{outline, without_generation};
use crate::chat::codec::selection;
use crate::chat::codec::selection::CodecPath;
use crate::chat::constrain;
use crate::chat::constrain::Framing;
use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::media::expansion::PromptMedia;
use crate::chat::parse::MessageParserConfig;
use crate::chat::parse::reasoning_parser::ReasoningConfig;
use crate::chat::parse::tool_parsers::{ToolFormat, ToolParserConfig, next_call_number};
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::render::prompt_options::max_tokenize_len;
use crate::chat::render::{
    ChatPrompt, Conversation, EncodeOptions, PromptEnd, PromptError, WorkBudget,
};
use crate::chat::request::generate_spec::build_spec;
use crate::chat::request::messages::{content_texts, has_media};
use crate::chat::request::tools::{ToolChoice, ToolParams};
use crate::chat::request::{ChatRequest, CommonParams};
use crate::error::RequestError;
use crate::metrics::fallback::Fallback;
use crate::state::{AppState, unix_time_secs};

pub(super) const PROMPT_FIELD: &str = "messages";

pub(super) async fn render(
    chat: Box<ChatRequest>,
    path: CodecPath,
    permit: &mut AdmissionPermit,
    resolver: &mut PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    match path {
        CodecPath::Engine => {
            Box::pin(engine_codec::preprocess(*chat, None, permit, resolver)).await
        }
        CodecPath::EngineParser => {
            Box::pin(preprocess_with_engine_parser(*chat, permit, resolver)).await
        }
        CodecPath::EngineRenderer => {
            Box::pin(preprocess_with_engine_renderer(*chat, permit, resolver)).await
        }
        _ => {
            let PromptResolver { app, model, .. } = *resolver;
            let part = GatewayPart::RenderAndParse;
            preprocess_locally(*chat, part, app, permit, &model.card, Some(resolver)).await
        }
    }
}

/// What the gateway's codec does for a chat.
enum GatewayPart {
    RenderAndParse,
    Render,
    /// Has the engine's prompt.
    Parse(Vec<TokenId>),
}

/// Renders a chat whose output the engine will parse.
async fn preprocess_with_engine_parser(
    mut chat: ChatRequest,
    permit: &mut AdmissionPermit,
    resolver: &mut PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    let PromptResolver { app, model, .. } = *resolver;
    let job = move || (outline(&mut chat), chat);
    let (outline, chat) = app
        .pool
        .run(permit.tenant(), permit.body_bytes(), job)
        .await?;

    let card = &model.card;
    let mut full =
        preprocess_locally(chat, GatewayPart::Render, app, permit, card, Some(resolver)).await?;
    let own = OwnRendering {
        spec: full.specs.remove(0),
        outline_prompt: render_outline(&outline, permit, resolver).await?,
    };
    engine_codec::preprocess(outline, Some(own), permit, resolver).await
}

/// Gives the engine's prompt to a chat whose output the gateway will parse.
async fn preprocess_with_engine_renderer(
    chat: ChatRequest,
    permit: &mut AdmissionPermit,
    resolver: &mut PromptResolver<'_>,
) -> Result<PreprocessedRequest, RequestError> {
    let PromptResolver { app, model, .. } = *resolver;
    let card = &model.card;
    permit.add_memory(permit.body_bytes())?;
    let job = move || {
        let mut copy = without_generation(chat.clone());
        (outline(&mut copy), copy, chat)
    };
    let (outline, copy, chat) = app
        .pool
        .run(permit.tenant(), permit.body_bytes(), job)
        .await?;

    if model
        .codec
        .difference(selection::has_tools(&chat))
        .is_none()
        && let Ok(own) = render_outline(&outline, permit, resolver).await
    {
        let (rendering, _) = engine_codec::request_rendering(outline, permit, resolver).await?;
        if rendering.token_ids == own {
            return preprocess_locally(
                chat,
                GatewayPart::RenderAndParse,
                app,
                permit,
                card,
                Some(resolver),
            )
            .await;
        }
    }

    let (rendering, _) = engine_codec::request_rendering(copy, permit, resolver).await?;
    let part = GatewayPart::Parse(rendering.token_ids);
    preprocess_locally(chat, part, app, permit, card, Some(resolver)).await
}

async fn render_outline(
    outline: &ChatRequest,
    permit: &mut AdmissionPermit,
    resolver: &PromptResolver<'_>,
) -> Result<Vec<TokenId>, RequestError> {
    let PromptResolver { app, model, .. } = *resolver;
    let card = &model.card;
    let mut request = preprocess_locally(
        outline.clone(),
        GatewayPart::Render,
        app,
        permit,
        card,
        None,
    )
    .await?;
    Ok(request.specs.remove(0).prompt)
}

/// Prepares a chat with the gateway's codec. Without a `resolver`, media is an error.
async fn preprocess_locally(
    mut chat: ChatRequest,
    part: GatewayPart,
    app: &AppState,
    permit: &mut AdmissionPermit,
    card: &ModelCard,
    resolver: Option<&mut PromptResolver<'_>>,
) -> Result<PreprocessedRequest, RequestError> {
    let tokenizer = app.tokenizers.get(&*app.backend, card).await?;
    // Decoding the token IDs undoes the gateway's escaping.
    if card.retokenizes_media_prompts && has_media(&chat.messages) {
        let neutralizer = Neutralizer::new(Some(tokenizer.clone()));
        let job = move || neutralize_chat(chat, neutralizer);
        chat = Box::pin(app.pool.run(permit.tenant(), permit.body_bytes(), job)).await?;
    }

    let mut tools = chat.tools;
    let mut params = chat.params;
    let omitted = OmittedParams::of(params.sampling);
    params.sampling = params.sampling.or(tokenizer.sampling_defaults());

    let job_tokenizer = tokenizer.clone();
    let context_length = params
        .prompt
        .tokenization_limit(card.context_length as usize);
    let cache_salt = params.cache_salt.clone();
    let now = unix_time_secs().cast_signed();

    let parsers = tokenizer.parsers();
    let mut tool_parser = app.config.tool_parser;
    let mut reasoning_parser = app.config.reasoning_parser;
    let parses_output = !matches!(part, GatewayPart::Render);
    let has_engine_prompt = matches!(part, GatewayPart::Parse(_));
    let engine = resolver
        .as_ref()
        .map(|it| it.model.codec)
        .unwrap_or_default();
    if !parses_output {
        // No output is parsed, so its format need not be known.
        tool_parser = tool_parser.or(ParserChoice::None);
        reasoning_parser = ParserChoice::None;
    } else if engine.keeps_reasoning {
        reasoning_parser = reasoning_parser.or(ParserChoice::None);
    } else if engine.has_token_routes || has_engine_prompt {
        reasoning_parser = reasoning_parser.or(parsers.evident_reasoning());
    }
    if card.processing == ProcessingMode::Auto && parsers.lacks_reasoning_parser(reasoning_parser) {
        Fallback::ReasoningPassThrough.record();
        return Err(PromptError::UnsupportedReasoningFormat.into());
    }
    let format = match parsers.tool_format(tool_parser) {
        Err(_) if tools.available.is_empty() => None,
        format => format?,
    };

    // Engines take no media options along with token IDs.
    let resolver = resolver.filter(|_| chat.media_options.is_empty());
    let media = resolve_media(resolver, permit, &mut chat.messages, &params).await?;
    let first_call_number = next_call_number(&chat.messages);
    let echo = echoed_message(&chat.messages, &params);
    let conversation = Conversation {
        messages: chat.messages,
        tools: std::mem::take(&mut tools.definitions),
        template_kwargs: chat.template_kwargs,
        end: chat.prompt_end,
    };
    let prompt_tool_format = parsers.prompt_tool_format(format);

    let job = move |budget: &WorkBudget| {
        if let GatewayPart::Parse(ids) = part {
            return job_tokenizer.adopt_chat(ids, budget);
        }
        let options = EncodeOptions {
            context_length,
            cache_salt,
            budget: budget.clone(),
        };
        job_tokenizer.encode_chat(conversation, prompt_tool_format, now, &options)
    };
    let prompt = app.pool.run_for_model(Some(permit), card, job).await??;

    let output = OutputFormats {
        tool_format: prompt_tool_format,
        parses_tools: format.is_some(),
        supports_tools: has_engine_prompt || tokenizer.supports_tools(),
        first_call_number,
        reasoning: parsers.reasoning_config(reasoning_parser, &prompt.suffix, chat.prompt_end),
        prompt_end: chat.prompt_end,
    };
    let parser_config = if parses_output {
        output
            .configure(app, permit, &prompt, tools, &mut params)
            .await?
    } else {
        MessageParserConfig::default()
    };

    let mut tokens = params.prompt.chat_tokens(prompt.ids, tokenizer.added_bos());
    let media = media.expand(&mut tokens.ids).ok_or(PromptError::Media)?;
    let available = params.max_prompt_tokens(card.context_length as usize);
    params.prompt.truncate(&mut tokens, available);
    if tokens.is_truncated && !media.is_empty() {
        return Err(PromptError::Media.into());
    }

    let mut texts = PromptTexts {
        echo,
        rendered: String::new(),
    };
    if params.output.prompt_text {
        let tokenizer = tokenizer.clone();
        let ids = tokens.ids.clone();
        let job = move |budget: &WorkBudget| tokenizer.decode(&ids, budget);
        texts.rendered = app.pool.run_for_model(Some(permit), card, job).await??;
    }

    let prompt_output = prompt_output::prepare(&params, permit, &tokens, texts)?;
    let mut spec = build_spec(&params, card, tokens.ids, PROMPT_FIELD, rand::random())?;
    spec.sampling.omitted = omitted;
    if !media.is_empty() {
        spec.prompt = toggle_marks(&spec.prompt, &media).into_owned();
        spec.media = media;
        permit.add_memory(body_bytes(&spec) + size_of_val(&*spec.prompt))?;
    }
    Ok(PreprocessedRequest {
        tokenizer: Some(tokenizer),
        params,
        specs: vec![spec],
        prompt_field: PROMPT_FIELD,
        kind: CompletionKind::Chat,
        parser_config,
        prompt_outputs: Vec::from_iter(prompt_output),
        ends_calls_with_stop: false,
    })
}

fn neutralize_chat(mut chat: ChatRequest, mut neutralizer: Neutralizer) -> ChatRequest {
    for message in &mut chat.messages {
        neutralizer.neutralize_message(message);
    }
    let definitions = chat.tools.definitions.iter_mut();
    for value in definitions.chain([&mut chat.template_kwargs]) {
        neutralizer.neutralize(value);
    }
    chat
}

async fn resolve_media(
    resolver: Option<&mut PromptResolver<'_>>,
    permit: &AdmissionPermit,
    messages: &mut Vec<serde_json::Value>,
    params: &CommonParams,
) -> Result<PromptMedia, RequestError> {
    if !has_media(messages) {
        return Ok(PromptMedia::default());
    }

    let resolver = resolver.ok_or(PromptError::Media)?;
    Box::pin(resolver.resolve(permit, messages, params)).await
}

/// Returns whether the gateway's own codec gives the prompt that `model` would get for `chat`.
pub(crate) fn is_rendered_by_gateway(chat: &ChatRequest, model: &ServedModel) -> bool {
    let paths = selection::select_for_chat(chat, &model.codec);
    model.card.processing.has_tokenizer() && paths.first() == Some(&CodecPath::Gateway)
}

/// Renders and tokenizes a chat to count its tokens. The prompt may exceed the context length.
pub(crate) async fn tokenize_chat(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: ChatRequest,
    mut card: ModelCard,
) -> Result<Vec<TokenId>, RequestError> {
    let max_tokens = 2 * max_tokenize_len(card.context_length as usize);
    card.context_length = u32::try_from(max_tokens).unwrap_or(u32::MAX);
    // No output is parsed, so the reasoning format does not matter.
    if card.processing == ProcessingMode::Auto {
        card.processing = ProcessingMode::Gateway;
    }

    let part = GatewayPart::RenderAndParse;
    let specs = preprocess_locally(request, part, app, permit, &card, None)
        .await?
        .specs;
    Ok(specs.into_iter().flat_map(|spec| spec.prompt).collect())
}

/// Returns the content of a final assistant message if the request asks to echo it.
fn echoed_message(messages: &[serde_json::Value], params: &CommonParams) -> String {
    let last = messages
        .last()
        .filter(|last| params.output.echo && last["role"] == "assistant");
    last.into_iter().flat_map(content_texts).join("\n")
}

/// How the model writes its response to one prompt.
struct OutputFormats {
    tool_format: ToolFormat,
    /// False if the tool call parser is disabled.
    parses_tools: bool,
    /// Whether the chat template supports tools.
    supports_tools: bool,
    first_call_number: u64,
    reasoning: Option<ReasoningConfig>,
    prompt_end: PromptEnd,
}

impl OutputFormats {
    /// Selects the parsers, sets the matching constraint in `params`, and charges both to `permit`.
    async fn configure(
        self,
        app: &AppState,
        permit: &mut AdmissionPermit,
        prompt: &ChatPrompt,
        mut tools: ToolParams,
        params: &mut CommonParams,
    ) -> Result<MessageParserConfig, RequestError> {
        let format = self.tool_format;
        let has_constrained_content = params.structured_output.is_some();
        let allows_text = tools.choice == ToolChoice::Auto && !has_constrained_content;
        // If a tool call is forced on a model not trained for tool calling, allow only one. It
        // would otherwise keep emitting calls until `max_tokens`.
        tools.parallel &= allows_text || self.supports_tools;

        // A forced call is parsed even if the tool call parser is disabled.
        let parses_tools = !tools.available.is_empty() && (self.parses_tools || !allows_text);
        let tool_parser = parses_tools.then(|| ToolParserConfig {
            format,
            tools: tools.available.clone(),
            single_call: !tools.parallel,
            first_call_number: self.first_call_number,
        });

        let schema_copies = format.schema_copies() * params.choices as usize;
        let tools_bytes = tools.heap_bytes() * (1 + schema_copies);
        if constrain::is_needed(&tools, params.structured_output.as_ref()) {
            let framing = Framing::new(self.reasoning, &prompt.suffix, self.prompt_end);
            let content = params.structured_output.take();
            let job = move || constrain::build(&tools, content.as_ref(), format, &framing);
            // A grammar can be far larger than the schemas that it comes from.
            let cost = usize::MAX;
            params.structured_output = Some(app.pool.run(permit.tenant(), cost, job).await??);
        }
        permit.set_memory(tools_bytes + params.generation_bytes(prompt.ids.len()))?;

        Ok(MessageParserConfig {
            reasoning: self.reasoning,
            tools: tool_parser,
            has_constrained_content,
        })
    }
}
