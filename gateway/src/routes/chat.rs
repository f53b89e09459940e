//! `POST /v1/chat/completions`.

use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;

use crate::ParserChoice;
use crate::admission::Ticket;
use crate::state::App;
use crate::state::unix_s;
use super::dispatch::ApiRequest;
use crate::error::Fault;
use crate::metrics::Route;
use crate::openai::structured_output::Asked;
use crate::openai::request::ChatRequest;
use crate::openai::request::Params;
use crate::openai::response::Shape;
use crate::openai::tools::Forced;
use crate::openai::tools::Tools;
use crate::openai::generate_spec;
use crate::openai::generate_spec::PromptOrigin;
use crate::openai::validate::ValidateError;
use crate::preprocess::Conversation;
use crate::preprocess::EncodeOptions;
use crate::preprocess::PromptError;
use crate::preprocess::tool_choice;
use crate::generation::response::PreprocessedRequest;
use crate::postprocess::MessageRules;
use crate::postprocess::reasoning_parser::ReasoningRules;
use crate::postprocess::tool_parsers::ToolFormat;
use crate::postprocess::tool_parsers::ToolRules;
use crate::state::version_affinity::ConversationKey;

const ORIGIN: PromptOrigin = PromptOrigin { param: "messages" };

impl ApiRequest for ChatRequest {
    const ROUTE: Route = Route::Chat;

    fn conversation_key(&self, tenant: &str) -> ConversationKey {
        ConversationKey::from_messages((tenant, &self.params.model), &self.messages)
    }

    async fn preprocess(self, app: &App, ticket: &mut Ticket, card: ModelCard) -> Result<PreprocessedRequest, Fault> {
        let bytes = ticket.body_bytes();
        let Self { messages, mut tools, variables, mut params } = self;
        let model = app.models.get(&*app.backend, &card).await?;
        params.drawing = params.drawing.or(model.drawing());
        let tokenizing = model.clone();
        let options =
            EncodeOptions { context_length: card.context_length as usize, cache_salt: params.cache_salt.clone() };
        let now = unix_s().cast_signed();
        let format = app.config.tool_parser.resolve(model.tool_format());
        if format.is_none() && !tools.offered.is_empty() && app.config.tool_parser != ParserChoice::None {
            return Err(PromptError::UnreadableCalls.into());
        }
        let shown = std::mem::take(&mut tools.shown);
        let conversation = Conversation { messages, tools: shown, variables };
        let prompt_tool_format = format.unwrap_or(ToolFormat::Hermes);
        let cost = if model.has_expensive_template() { usize::MAX } else { bytes };
        let prompt = app
            .pool
            .run(ticket.tenant(), cost, move || tokenizing.chat(conversation, prompt_tool_format, now, &options))
            .await??;
        let reasoning = app.config.reasoning_parser.resolve(model.reasoning_format());
        let reasoning = reasoning.map(|format| ReasoningRules { format, begun: format.begun_by(&prompt.end) });
        // With a forced tool choice, a model not trained for tool calling would emit calls until `max_tokens`.
        tools.parallel &= tools.forced == Forced::No || model.knows_tools();
        let tools_bytes = tools.heap_bytes();
        let message = message_rules(format, reasoning, tools, &mut params)?;
        ticket.set_memory(tools_bytes + params.generation_bytes(prompt.ids.len()))?;
        let specs = vec![generate_spec::spec(&params, &card, prompt.ids, ORIGIN, rand::random())?];
        Ok(PreprocessedRequest {
            card,
            model,
            params,
            specs,
            origin: ORIGIN,
            shape: Shape::Chat,
            message,
            echo: Vec::new(),
        })
    }
}

/// How answers are read, and held to a call where the client wants one.
fn message_rules(
    format: Option<ToolFormat>,
    reasoning: Option<ReasoningRules>,
    tools: Tools,
    params: &mut Params,
) -> Result<MessageRules, ValidateError> {
    if let Some(asked) = &params.guide {
        if !tools.offered.is_empty() {
            return Err(ValidateError::value(
                asked.field,
                "cannot be combined with `tools`, unless `tool_choice` is none",
            ));
        }
        // The form holds from the first token on, so there are no thoughts.
        return Ok(MessageRules::default());
    }
    let Some(mut format) = format.filter(|_| !tools.offered.is_empty()) else {
        return Ok(MessageRules { reasoning, tools: None });
    };
    let forced = tools.forced();
    if !forced.is_empty() {
        let thinking = reasoning.is_some_and(|rules| rules.begun);
        let (grammar, read_as) = tool_choice::grammar(format, &forced, tools.parallel, thinking);
        let guide = Guide::Grammar(grammar);
        guide.check().map_err(|error| ValidateError::value("tool_choice", format!("cannot be forced: {error}")))?;
        params.guide = Some(Asked { guide, field: "tool_choice" });
        format = read_as;
    }
    let tools = ToolRules { format, offered: tools.offered, one: !tools.parallel };
    Ok(MessageRules { reasoning, tools: Some(tools) })
}
