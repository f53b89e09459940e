//! `POST /v1/chat/completions`.

use std::sync::Arc;

use axum::{Extension, body::Body, extract::State, response::Response};
use bytes::BytesMut;
use hyper::{Request, header::HeaderValue};
use starling_actors::{
    engine::{Guide, ModelCard},
    generate::GenerateSpec,
};

use crate::{
    ParserChoice,
    admission::Ticket,
    caller::{Who, header_priority},
    context::{App, Names, unix_s},
    error::Fault,
    manner::{Manner, RECEIPT},
    metrics::Route,
    openai::{
        guide::Asked,
        request::{ChatRequest, Delivery, Params},
        response::{ReplyHead, ReplyWriter, Shape},
        tools::{Forced, Tools},
        validate::{self, PromptOrigin, ValidateError},
    },
    prompt::{Conversation, PromptError, PromptModel, forced},
    ratelimit, reply,
    run::{Collected, Run, RunFault, Start},
    sse,
    text::{
        MessageRules, TextRules,
        reasoning::ReasoningRules,
        tools::{ToolFormat, ToolRules},
    },
};

const ORIGIN: PromptOrigin = PromptOrigin { param: "messages" };
/// Roughly how much faster a byte is serialized than tokenized; scales the size of a tokenizer pool job.
const SERIALIZE_SPEEDUP: usize = 32;

/// Answers one conversation.
pub(crate) async fn chat(
    State(app): State<Arc<App>>,
    Extension(names): Extension<Names>,
    request: Request<Body>,
) -> Response {
    let mut ticket = app.admission.arrive(Route::Chat);
    match app.in_time(prepare(&app, &mut ticket, request)).await {
        Ok(job) => answer(&app, &names, ticket, job).await,
        Err(fault) => reply::refuse(&fault, ticket),
    }
}

/// All that is known before a worker is asked.
pub(crate) struct Job {
    pub(crate) card: ModelCard,
    pub(crate) model: Arc<PromptModel>,
    pub(crate) params: Params,
    pub(crate) who: Who,
    pub(crate) manner: Manner,
    pub(crate) specs: Vec<GenerateSpec>,
    pub(crate) origin: PromptOrigin,
    pub(crate) shape: Shape,
    /// What parts the answers have.
    pub(crate) message: MessageRules,
    /// Prompts to show before the answers, one per prompt, or none.
    pub(crate) echo: Vec<String>,
}

async fn prepare(app: &App, ticket: &mut Ticket, request: Request<Body>) -> Result<Job, Fault> {
    let caller = app.authorize(request.headers())?;
    let urgency = header_priority(request.headers())?;
    let manner = app.manner(request.headers(), &caller)?;
    app.admit(ticket, &caller, &request)?;
    let body = app.body(ticket, request).await?;
    let bytes = body.len();
    let limits = app.config.limits.request;
    let parsed = app.pool.run(ticket.tenant(), bytes, move || ChatRequest::parse(&body, &limits)).await??;
    ticket.set_memory(parsed.heap_bytes().max(bytes))?;
    let ChatRequest { messages, mut tools, variables, mut params } = parsed;
    let who = caller.asks(urgency, params.priority)?;
    let card = app.card_in_reach(&params.model).await?;
    let model = app.models.get(&*app.backend, &card).await?;
    params.drawing = params.drawing.or(model.drawing());
    let tokenizing = model.clone();
    let context = card.context_length as usize;
    let now = unix_s().cast_signed();
    let format = app.config.tool_parser.resolve(model.tool_format());
    if format.is_none() && !tools.offered.is_empty() && app.config.tool_parser != ParserChoice::None {
        return Err(PromptError::UnreadableCalls.into());
    }
    let shown = std::mem::take(&mut tools.shown);
    let conversation = Conversation { messages, tools: shown, variables };
    let told = format.unwrap_or(ToolFormat::Hermes);
    let cost = if model.has_expensive_template() { usize::MAX } else { bytes };
    let prompt =
        app.pool.run(ticket.tenant(), cost, move || tokenizing.chat(conversation, told, now, context)).await??;
    let reasoning = app.config.reasoning_parser.resolve(model.reasoning_format());
    let reasoning = reasoning.map(|format| ReasoningRules { format, begun: format.begun_by(&prompt.end) });
    // One that never learnt to call tools would call them until its budget is used up, once it has to.
    tools.parallel &= tools.forced == Forced::No || model.knows_tools();
    let tools_bytes = tools.heap_bytes();
    let message = message_rules(format, reasoning, tools, &mut params)?;
    ticket.set_memory(tools_bytes + params.generation_bytes(prompt.ids.len()))?;
    let specs = vec![validate::spec(&params, &card, prompt.ids, ORIGIN, rand::random())?];
    let (origin, shape) = (ORIGIN, Shape::Chat);
    Ok(Job { card, model, params, who, manner, specs, origin, shape, message, echo: Vec::new() })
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
        let (grammar, read_as) = forced::grammar(format, &forced, tools.parallel, thinking);
        let guide = Guide::Grammar(grammar);
        guide.check().map_err(|error| ValidateError::value("tool_choice", format!("cannot be forced: {error}")))?;
        params.guide = Some(Asked { guide, field: "tool_choice" });
        format = read_as;
    }
    let tools = ToolRules { format, offered: tools.offered, one: !tools.parallel };
    Ok(MessageRules { reasoning, tools: Some(tools) })
}

/// Asks a worker and sends what it says, as a stream or as one document; a tenant with a budget is told how that stands.
pub(crate) async fn answer(app: &App, names: &Names, ticket: Ticket, job: Job) -> Response {
    let who = job.who.clone();
    let mut response = said(app, names, ticket, job).await;
    if let Some(standing) = app.backend.budget(&who) {
        ratelimit::tell(response.headers_mut(), standing);
    }
    response
}

async fn said(app: &App, names: &Names, ticket: Ticket, job: Job) -> Response {
    let rules = TextRules {
        decoding: job.model.decoding().clone(),
        stops: job.params.stops.as_slice().into(),
        tokens_min: job.params.tokens_min,
        skip_special: job.params.skip_special,
        shown: job.model.control_tokens(&job.message.marks()).into(),
        logprobs: job.params.logprobs.is_some(),
        message: job.message,
    };
    let head = ReplyHead {
        request: names.request,
        created_s: unix_s(),
        model: job.card.id.as_str().to_owned(),
        shape: job.shape,
        logprobs: rules.logprobs,
        decoding: rules.decoding.clone(),
        call_seed: rand::random(),
    };
    let start = Start {
        backend: &*app.backend,
        names,
        who: job.who,
        manner: job.manner,
        origin: job.origin,
        guide: job.params.guide.as_ref().map(|asked| asked.field),
        rules: Arc::new(rules),
        time: app.config.request_max(),
    };
    let choices = job.params.choices as usize;
    // A prompt's echo stands before each of its answers.
    let echo: Vec<String> = job.echo.into_iter().flat_map(|text| std::iter::repeat_n(text, choices)).collect();
    let run = match Run::start(ticket, start, job.specs).await {
        Ok(run) => run,
        Err(RunFault { fault, ticket }) => return reply::refuse(&fault, ticket),
    };
    match job.params.delivery {
        Delivery::Stream { include_usage } => {
            let writer = ReplyWriter::new(head, run.choices(), include_usage);
            sse::respond(
                run,
                writer,
                sse::SseOptions { include_usage, keep_alive: app.config.limits.sse_keep_alive, echo },
            )
        }
        Delivery::Unary => unary(app, run, head, echo).await,
    }
}

async fn unary(app: &App, run: Run, head: ReplyHead, echo: Vec<String>) -> Response {
    let writer = ReplyWriter::new(head, run.choices(), false);
    match run.collect().await {
        Ok(Collected { mut transcript, usage, receipts, ticket }) => {
            let estimate = ticket.memory_bytes();
            let serialize = move || {
                for (answer, prompt) in transcript.answers.iter_mut().zip(echo) {
                    answer.text.insert_str(0, &prompt);
                }
                let mut out = BytesMut::with_capacity(estimate);
                writer.unary(&mut out, &transcript, &usage);
                out.freeze()
            };
            let mut response = match app.pool.run(ticket.tenant(), estimate / SERIALIZE_SPEEDUP, serialize).await {
                Ok(document) => reply::document(document, ticket),
                Err(fault) => return reply::refuse(&fault, ticket),
            };
            // Names of nodes are ASCII, so this cannot fail; a reply without its receipt is still a reply.
            if let Some(value) = receipts.and_then(|line| HeaderValue::try_from(line).ok()) {
                response.headers_mut().insert(RECEIPT, value);
            }
            response
        }
        Err(RunFault { fault, ticket }) => reply::refuse(&fault, ticket),
    }
}
