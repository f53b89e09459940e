//! `POST /v1/chat/completions/batch`: several conversations, and one choice for each.
//!
//! Each conversation runs through the [`pipeline`] as a chat of its own, with its own permit. It is
//! therefore limited, routed and recovered like any other chat, on any engine. The first failure
//! cancels the other conversations, and becomes the response.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Extension;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::response::Response;
use bytes::BytesMut;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::Request;
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};
use starling_ids::RequestId;

use super::unary::malformed_response;
use crate::Limits;
use crate::admit::admission::AdmissionPermit;
use crate::api::openai::completions::parse_chat;
use crate::api::pipeline;
use crate::api::pipeline::admit::ReceivedRequest;
use crate::api::pipeline::encode::SERIALIZE_SPEEDUP;
use crate::api::pipeline::source::{ApiRequest, BodyParser};
use crate::api::translate::field_paths::FieldPaths;
use crate::chat::encode::usage::write_usage;
use crate::chat::parse::Usage;
use crate::chat::request::{ChatRequest, parse_model};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::invalid_value;
use crate::chat::validate::json_parser::ValueBudget;
use crate::error::RequestError;
use crate::http::{json_response, rate_limit_headers};
use crate::limits::tenant_capacity::Tenant;
use crate::metrics::{Route, StatusClass};
use crate::state::{AppState, RequestContext};

/// One conversation, with the fields that the batch shares.
struct Conversation {
    request: ApiRequest,
    parser: BodyParser,
}

/// What the batch's response takes from that of one conversation.
struct Part {
    id: Box<RawValue>,
    created: u64,
    model: Box<RawValue>,
    choice: Box<RawValue>,
    usage: Usage,
}

enum Failure {
    Batch(RequestError),
    /// The error response of a conversation.
    Conversation(Box<Response>),
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self::Batch(error)
    }
}

pub(crate) async fn serve(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::ChatBatch);
    let arrived_at = permit.arrived_at();
    let mut identity = None;

    let work = async {
        let receiving = ReceivedRequest::receive(&app, &mut permit, request);
        let mut received = app.with_timeout(arrived_at, receiving).await?;
        identity = received.caller.request_identity(None, None).ok();

        let body = std::mem::take(&mut received.body);
        let limits = app.config.limits;
        let splitting = app
            .pool
            .run(permit.tenant(), body.len(), move || split(&body, &limits));
        let conversations = app.with_timeout(arrived_at, splitting).await??;
        // From here on, each conversation is charged to its own permit.
        permit.release_body();
        permit.set_memory(0).map_err(RequestError::from)?;

        run_all(&app, &context, &mut permit, &received, conversations).await
    };

    let mut response = match work.await {
        Ok(document) => json_response::ok(document.freeze(), permit),
        Err(Failure::Batch(error)) => json_response::reject(&error, permit),
        Err(Failure::Conversation(response)) => {
            permit.set_outcome(StatusClass::from_status(response.status().as_u16()));
            *response
        }
    };
    if let Some(status) = identity.and_then(|identity| app.backend.rate_limit_status(&identity)) {
        rate_limit_headers::insert(response.headers_mut(), status);
    }
    response
}

/// Validates all conversations, so that none runs if one is invalid.
fn split(body: &[u8], limits: &Limits) -> Result<Vec<Conversation>, RequestError> {
    let request_limits = limits.request;
    let budget = ValueBudget::new(request_limits.max_json_values);
    let mut fields = FieldReader::parse(body, &budget)?;

    let lists = fields.required("messages", FieldReader::list)?;
    let max_lists = request_limits.max_prompts.min(request_limits.max_choices);
    if !(1..=max_lists).contains(&lists.len()) || !lists.iter().all(Value::is_array) {
        let rule = format!(
            "must be a list of 1 to {max_lists} lists of messages (--max-prompts, --max-choices)"
        );
        return Err(invalid_value("messages", rule).into());
    }
    if fields.boolean("stream")? == Some(true) {
        return Err(invalid_value("stream", "must be false; use /v1/chat/completions").into());
    }
    if fields.take("n").is_some_and(|choices| choices != 1) {
        return Err(invalid_value("n", "must be 1; repeat the conversation instead").into());
    }

    let mut shared = Value::Object(fields.into_unread());
    let max_bytes = limits.max_body_size;
    if shared.to_string().len() * lists.len() > max_bytes {
        let rule = format!(
            "needs a copy of the other fields for each conversation, which exceeds {max_bytes} bytes (--max-body-size); send fewer conversations"
        );
        return Err(invalid_value("messages", rule).into());
    }

    // The copies share one budget, so that they cannot multiply the request's memory.
    let budget = ValueBudget::new(request_limits.max_json_values);
    let parse = |body: &[u8]| {
        let mut fields = FieldReader::parse(body, &budget)?;
        let model = parse_model(&mut fields)?;
        ChatRequest::from_fields(fields, model, &request_limits, &budget)
    };

    let mut conversations = Vec::with_capacity(lists.len());
    for (index, messages) in lists.into_iter().enumerate() {
        shared["messages"] = messages;
        let body = shared.to_string().into_bytes();

        let mut paths = FieldPaths::default();
        paths.insert("messages", format!("messages[{index}]"));
        let chat = parse(&body).map_err(|error| paths.attribute(error.into()))?;
        conversations.push(Conversation {
            request: ApiRequest {
                paths,
                ..ApiRequest::new(chat)
            },
            parser: BodyParser::new(body.len(), move || parse_chat(&body, &request_limits)),
        });
    }
    Ok(conversations)
}

/// Runs the conversations at once, and returns the batch's response.
async fn run_all(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    received: &ReceivedRequest,
    conversations: Vec<Conversation>,
) -> Result<BytesMut, Failure> {
    let tenant = permit.tenant().expect("the batch is admitted").clone();
    let mut running = FuturesUnordered::new();
    for (index, conversation) in (0..).zip(conversations) {
        let part = run_one(app, context, &tenant, received, index, conversation);
        running.push(async move { (index, part.await) });
    }

    let mut parts = BTreeMap::new();
    let mut usage = Usage::default();
    while let Some((index, result)) = running.next().await {
        let part = result?;
        usage.prompt_tokens += part.usage.prompt_tokens;
        usage.cached_tokens += part.usage.cached_tokens;
        usage.completion_tokens += part.usage.completion_tokens;
        usage.reasoning_tokens += part.usage.reasoning_tokens;

        // The response is a second copy.
        let bytes = 2 * part.choice.get().len();
        permit.add_memory(bytes).map_err(RequestError::from)?;
        parts.insert(index, part);
    }
    Ok(write_response(&parts, &usage))
}

async fn run_one(
    app: &AppState,
    context: &RequestContext,
    tenant: &Tenant,
    batch: &ReceivedRequest,
    index: u32,
    conversation: Conversation,
) -> Result<Part, Failure> {
    // Routers and workers identify requests by their IDs. The first keeps the batch's.
    let mut context = context.clone();
    context.request_id = RequestId(context.request_id.0.wrapping_add(index.into()));
    context.record = context.record.part(index as usize);
    let caller = batch.caller.clone();
    let received = ReceivedRequest::new(
        caller,
        batch.routing.clone(),
        batch.priority,
        Default::default(),
    );

    let mut permit = app.admission.begin_request(Route::Chat);
    let Conversation { request, parser } = conversation;
    let response = match permit.admit(tenant) {
        Ok(()) => {
            Box::pin(pipeline::run(
                app, &context, permit, received, request, parser,
            ))
            .await
        }
        Err(error) => json_response::reject(&error.into(), permit),
    };
    if !response.status().is_success() {
        return Err(Failure::Conversation(Box::new(response)));
    }

    // The body is in memory already, and charged to the conversation.
    let document = to_bytes(response.into_body(), usize::MAX).await;
    let document = document.map_err(|_| malformed_response())?;
    let cost = document.len() / SERIALIZE_SPEEDUP;
    let job = move || parse_part(&document, index);
    let part = app.pool.run(Some(tenant), cost, job).await?;
    Ok(part.map_err(|_| malformed_response())?)
}

/// Reads a chat completion, and gives its choice the `index`.
fn parse_part(document: &[u8], index: u32) -> serde_json::Result<Part> {
    #[derive(Deserialize)]
    struct Completion<'a> {
        id: Box<RawValue>,
        created: u64,
        model: Box<RawValue>,
        #[serde(borrow)]
        choices: [BTreeMap<&'a str, &'a RawValue>; 1],
        usage: Value,
    }

    let index = to_raw_value(&index)?;
    let completion: Completion<'_> = serde_json::from_slice(document)?;
    let [mut choice] = completion.choices;
    choice.insert("index", &index);

    let count = |path| {
        completion
            .usage
            .pointer(path)
            .and_then(Value::as_u64)
            .unwrap_or(0)
    };
    Ok(Part {
        choice: to_raw_value(&choice)?,
        usage: Usage {
            prompt_tokens: count("/prompt_tokens"),
            cached_tokens: count("/prompt_tokens_details/cached_tokens"),
            completion_tokens: count("/completion_tokens"),
            reasoning_tokens: count("/completion_tokens_details/reasoning_tokens"),
            ..Usage::default()
        },
        id: completion.id,
        created: completion.created,
        model: completion.model,
    })
}

fn write_response(parts: &BTreeMap<u32, Part>, usage: &Usage) -> BytesMut {
    let Part {
        id, created, model, ..
    } = &parts[&0];
    let head = format!(
        r#"{{"id":{id},"object":"chat.completion","created":{created},"model":{model},"choices":["#
    );

    let mut out = BytesMut::from(head.as_str());
    for (index, part) in parts {
        if *index > 0 {
            out.extend_from_slice(b",");
        }
        out.extend_from_slice(part.choice.get().as_bytes());
    }
    out.extend_from_slice(b"],\"usage\":");
    write_usage(&mut out, usage);
    out.extend_from_slice(b"}");
    out
}
