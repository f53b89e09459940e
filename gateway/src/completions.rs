//! `POST /v1/completions`.

use std::sync::Arc;

use axum::{Extension, body::Body, extract::State, response::Response};
use hyper::Request;
use starling_ids::TokenId;

use crate::{
    admission::Ticket,
    caller::header_priority,
    chat::{Job, answer},
    context::{App, Names},
    error::Fault,
    metrics::Route,
    openai::{
        json,
        request::{CompletionRequest, PromptInput},
        response::Shape,
        validate::{self, PromptOrigin, ValidateError},
    },
    prompt::PromptModel,
    reply,
    text::MessageRules,
};

const ORIGIN: PromptOrigin = PromptOrigin { param: "prompt" };

/// Completes one or more raw prompts.
pub(crate) async fn completions(
    State(app): State<Arc<App>>,
    Extension(names): Extension<Names>,
    request: Request<Body>,
) -> Response {
    let mut ticket = app.admission.arrive(Route::Completions);
    match app.in_time(prepare(&app, &mut ticket, request)).await {
        Ok(job) => answer(&app, &names, ticket, job).await,
        Err(fault) => reply::refuse(&fault, ticket),
    }
}

async fn prepare(app: &App, ticket: &mut Ticket, request: Request<Body>) -> Result<Job, Fault> {
    let caller = app.authorize(request.headers())?;
    let urgency = header_priority(request.headers())?;
    let manner = app.manner(request.headers(), &caller)?;
    app.admit(ticket, &caller, &request)?;
    let body = app.body(ticket, request).await?;
    let bytes = body.len();
    let limits = app.config.limits.request;
    let parsed = app.pool.run(ticket.tenant(), bytes, move || CompletionRequest::parse(&body, &limits)).await??;
    ticket.set_memory(parsed.heap_bytes().max(bytes))?;
    let CompletionRequest { prompts, echo, mut params } = parsed;
    let who = caller.asks(urgency, params.priority)?;
    let card = app.card_in_reach(&params.model).await?;
    let model = app.models.get(&*app.backend, &card).await?;
    params.drawing = params.drawing.or(model.drawing());
    let tokenizing = model.clone();
    let context = card.context_length as usize;
    let echo_max = echo.then_some(app.config.limits.body_size_max);
    let job = move || tokenize(&tokenizing, prompts, context, echo_max);
    let Tokenized { prompts, echo } = app.pool.run(ticket.tenant(), bytes, job).await??;
    // Every choice holds a copy of its echoed prompt, and the response holds another.
    let echoes = echo.iter().map(|text| params.choices as usize * (text.len() + json::escaped_len(text)));
    ticket.set_memory(prompts.iter().map(|ids| params.generation_bytes(ids.len())).chain(echoes).sum())?;
    let seed = rand::random::<u64>();
    let spec = |(index, prompt)| {
        // Without a seed of the client's, prompts draw apart; with one, each draws as it would alone.
        validate::spec(&params, &card, prompt, ORIGIN, seed.wrapping_add(index as u64 * u64::from(params.choices)))
    };
    let specs = prompts.into_iter().enumerate().map(spec).collect::<Result<_, _>>()?;
    let (origin, shape, message) = (ORIGIN, Shape::Text, MessageRules::default());
    Ok(Job { card, model, params, who, manner, specs, origin, shape, message, echo })
}

#[derive(Default)]
struct Tokenized {
    prompts: Vec<Vec<TokenId>>,
    /// The text of each prompt; empty without `echo`.
    echo: Vec<String>,
}

/// Tokenizes a batch, stopping at the first prompt that exceeds `context`.
///
/// `echo_max` enables echo and bounds its total size, since token ids can decode to far more text than the body held.
fn tokenize(
    model: &PromptModel,
    prompts: Vec<PromptInput>,
    context: usize,
    echo_max: Option<usize>,
) -> Result<Tokenized, Fault> {
    let mut batch = Tokenized::default();
    let mut echo_bytes = 0;
    for prompt in prompts {
        let (ids, text) = match prompt {
            PromptInput::Text(text) => (model.completion(&text, context)?, Some(text)),
            PromptInput::Tokens(ids) => (ids, None),
        };
        if ids.len() >= context {
            return Err(ValidateError::Context { param: ORIGIN.param, prompt: ids.len(), context }.into());
        }
        if let Some(max) = echo_max {
            let text = text.map_or_else(|| model.text(&ids), Ok)?;
            echo_bytes += text.len();
            if echo_bytes > max {
                let rule = format!("may repeat at most {max} bytes (--body-size-max); send fewer prompts");
                return Err(ValidateError::value("echo", rule).into());
            }
            batch.echo.push(text);
        }
        batch.prompts.push(ids);
    }
    Ok(batch)
}
