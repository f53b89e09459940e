//! `POST /v1/chat/completions`.

use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::StructuredOutput;

use super::dispatch::ApiRequest;
use super::prompt_output::{self, PromptTexts};
use crate::admission::AdmissionPermit;
use crate::error::RequestError;
use crate::generation::response::PreprocessedRequest;
use crate::metrics::Route;
use crate::openai::generate_spec::build_spec;
use crate::openai::request::{ChatRequest, CommonParams};
use crate::openai::response::CompletionKind;
use crate::openai::structured_output::StructuredOutputParam;
use crate::openai::tools::{ToolChoice, ToolParams};
use crate::openai::validate::{ValidationError, invalid_value};
use crate::postprocess::MessageParserConfig;
use crate::postprocess::reasoning_parser::ReasoningConfig;
use crate::postprocess::tool_parsers::{ToolFormat, ToolParserConfig, next_call_number};
use crate::preprocess::{Conversation, EncodeOptions, tool_choice};
use crate::state::version_affinity::ConversationKey;
use crate::state::{AppState, unix_time_secs};

const PROMPT_FIELD: &str = "messages";

impl ApiRequest for ChatRequest {
    const ROUTE: Route = Route::Chat;
    const KIND: CompletionKind = CompletionKind::Chat;

    fn conversation_key(&self, tenant: &str) -> ConversationKey {
        ConversationKey::from_messages((tenant, &self.params.model), &self.messages)
    }

    async fn preprocess(
        self,
        app: &AppState,
        permit: &mut AdmissionPermit,
        card: ModelCard,
    ) -> Result<PreprocessedRequest, RequestError> {
        let mut tools = self.tools;
        let mut params = self.params;
        let tokenizer = app.tokenizers.get(&*app.backend, &card).await?;
        params.sampling = params.sampling.or(tokenizer.sampling_defaults());
        let job_tokenizer = tokenizer.clone();
        let options = EncodeOptions {
            context_length: params
                .prompt
                .tokenization_limit(card.context_length as usize),
            cache_salt: params.cache_salt.clone(),
        };
        let now = unix_time_secs().cast_signed();
        let parsers = tokenizer.parsers();
        let format = match parsers.tool_format(app.config.tool_parser) {
            Err(_) if tools.available.is_empty() => None,
            format => format?,
        };
        let first_call_number = next_call_number(&self.messages);
        let echo = echoed_message(&self.messages, &params);
        let conversation = Conversation {
            messages: self.messages,
            tools: std::mem::take(&mut tools.definitions),
            template_kwargs: self.template_kwargs,
            end: self.prompt_end,
        };
        let prompt_tool_format = format.unwrap_or(ToolFormat::Hermes);
        let cost = if tokenizer.has_expensive_template() {
            usize::MAX
        } else {
            permit.body_bytes()
        };
        let job =
            move || job_tokenizer.encode_chat(conversation, prompt_tool_format, now, &options);
        let prompt = app.pool.run(permit.tenant(), cost, job).await??;
        let reasoning =
            parsers.reasoning_config(app.config.reasoning_parser, &prompt.suffix, self.prompt_end);
        // If a tool call is forced on a model not trained for tool calling, allow only one. It
        // would otherwise keep emitting calls until `max_tokens`.
        tools.parallel &= tools.choice == ToolChoice::Auto || tokenizer.supports_tools();
        let schema_copies = format.map_or(0, ToolFormat::schema_copies) * params.choices as usize;
        let tools_bytes = tools.heap_bytes() * (1 + schema_copies);
        let parser_config =
            configure_parsers(format, first_call_number, reasoning, tools, &mut params)?;
        permit.set_memory(tools_bytes + params.generation_bytes(prompt.ids.len()))?;
        let mut tokens = params.prompt.chat_tokens(prompt.ids, tokenizer.added_bos());
        let available = params.max_prompt_tokens(card.context_length as usize);
        params.prompt.truncate(&mut tokens, available);
        let mut texts = PromptTexts {
            echo,
            rendered: String::new(),
        };
        if params.output.prompt_text {
            let tokenizer = tokenizer.clone();
            let ids = tokens.ids.clone();
            texts.rendered = app
                .pool
                .run(permit.tenant(), ids.len(), move || tokenizer.decode(&ids))
                .await??;
        }
        let prompt_output = prompt_output::prepare(&params, permit, &tokens, texts)?;
        let spec = build_spec(&params, &card, tokens.ids, PROMPT_FIELD, rand::random())?;
        Ok(PreprocessedRequest {
            tokenizer: Some(tokenizer),
            params,
            specs: vec![spec],
            prompt_field: PROMPT_FIELD,
            kind: Self::KIND,
            parser_config,
            prompt_outputs: Vec::from_iter(prompt_output),
        })
    }
}

/// Returns the content of a final assistant message if the request asks to echo it.
fn echoed_message(messages: &[serde_json::Value], params: &CommonParams) -> String {
    let last = messages
        .last()
        .filter(|last| params.output.echo && last["role"] == "assistant");
    last.and_then(|last| last["content"].as_str())
        .unwrap_or_default()
        .to_owned()
}

/// Selects the output parsers. A forced tool choice also sets a grammar in `params`.
fn configure_parsers(
    format: Option<ToolFormat>,
    first_call_number: u64,
    reasoning: Option<ReasoningConfig>,
    tools: ToolParams,
    params: &mut CommonParams,
) -> Result<MessageParserConfig, ValidationError> {
    if let Some(requested) = &params.structured_output {
        if !tools.available.is_empty() {
            let rule = "cannot be combined with `tools`, unless `tool_choice` is none";
            return Err(invalid_value(requested.field, rule));
        }
        // Structured output applies from the first token, so there is no reasoning.
        return Ok(MessageParserConfig::default());
    }
    let Some(mut format) = format.filter(|_| !tools.available.is_empty()) else {
        return Ok(MessageParserConfig {
            reasoning,
            tools: None,
        });
    };
    let forced = tools.forced_tools();
    if !forced.is_empty() {
        let starts_in_reasoning = reasoning.is_some_and(|config| config.starts_in_reasoning);
        let (grammar, output_format) =
            tool_choice::build_grammar(format, &forced, tools.parallel, starts_in_reasoning);
        let constraint = StructuredOutput::Grammar(grammar);
        constraint
            .validate()
            .map_err(|error| invalid_value("tool_choice", format!("cannot be forced: {error}")))?;
        params.structured_output = Some(StructuredOutputParam {
            constraint,
            field: "tool_choice",
        });
        format = output_format;
    }
    let tools = ToolParserConfig {
        format,
        tools: tools.available,
        single_call: !tools.parallel,
        first_call_number,
    };
    Ok(MessageParserConfig {
        reasoning,
        tools: Some(tools),
    })
}
