//! Runs a preprocessed request and writes its response, streaming or not.

use std::sync::Arc;

use axum::response::Response;
use bytes::BytesMut;
use hyper::header::HeaderValue;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::ModelCard;

use crate::admission::Ticket;
use crate::auth::identity::Who;
use crate::state::App;
use crate::state::Names;
use crate::state::unix_s;
use crate::http::routing_headers::Manner;
use crate::http::routing_headers::RECEIPT;
use crate::openai::request::Delivery;
use crate::openai::request::Params;
use crate::openai::response::ReplyHead;
use crate::openai::response::ReplyWriter;
use crate::openai::response::Shape;
use crate::openai::generate_spec::PromptOrigin;
use crate::preprocess::PromptModel;
use crate::http::json_response;
use super::output_stream::Collected;
use super::output_stream::Run;
use super::output_stream::RunFault;
use super::output_stream::Start;
use super::sse;
use crate::postprocess::MessageRules;
use crate::postprocess::TextRules;

/// Roughly how much faster a byte is serialized than tokenized; scales the size of a tokenizer pool job.
const SERIALIZE_SPEEDUP: usize = 32;

/// A request that was tokenized and validated for one model version.
pub(crate) struct PreprocessedRequest {
    pub(crate) card: ModelCard,
    pub(crate) model: Arc<PromptModel>,
    pub(crate) params: Params,
    pub(crate) specs: Vec<GenerateSpec>,
    pub(crate) origin: PromptOrigin,
    pub(crate) shape: Shape,
    /// Rules for parsing reasoning and tool calls from the output.
    pub(crate) message: MessageRules,
    /// The text of each prompt; empty without `echo`.
    pub(crate) echo: Vec<String>,
}

/// Who sent a request and where it is routed.
pub(crate) struct RequestMeta<'a> {
    pub(crate) names: &'a Names,
    pub(crate) who: &'a Who,
    pub(crate) manner: &'a Manner,
    /// Sequence slots of the selected model version.
    pub(crate) capacity: u32,
}

/// Sends the job to the workers and builds the response. On error, nothing has been sent to the client.
pub(crate) async fn respond(
    app: &App,
    meta: RequestMeta<'_>,
    ticket: Ticket,
    job: PreprocessedRequest,
) -> Result<Response, RunFault> {
    let RequestMeta { names, who, manner, capacity } = meta;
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
        app,
        names,
        who: who.clone(),
        manner: manner.clone(),
        capacity,
        origin: job.origin,
        guide: job.params.guide.as_ref().map(|asked| asked.field),
        rules: Arc::new(rules),
        streaming: matches!(job.params.delivery, Delivery::Stream { .. }),
    };
    let choices = job.params.choices as usize;
    // The echoed prompt is prepended to each of its choices.
    let echo: Vec<String> = job.echo.into_iter().flat_map(|text| std::iter::repeat_n(text, choices)).collect();
    let mut run = Run::start(ticket, start, job.specs).await?;
    match job.params.delivery {
        Delivery::Stream { include_usage } => {
            let writer = ReplyWriter::new(head, run.choices(), include_usage);
            run.release_body();
            let options = sse::SseOptions { include_usage, keep_alive: app.config.limits.sse_keep_alive, echo };
            Ok(sse::respond(run, writer, options))
        }
        Delivery::Unary => unary(app, run, head, echo).await,
    }
}

async fn unary(app: &App, run: Run, head: ReplyHead, echo: Vec<String>) -> Result<Response, RunFault> {
    let writer = ReplyWriter::new(head, run.choices(), false);
    let Collected { mut transcript, usage, receipts, ticket } = run.collect().await?;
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
        Ok(document) => json_response::document(document, ticket),
        Err(fault) => return Err(RunFault { fault, ticket }),
    };
    // Node names are ASCII, so the conversion to a header value cannot fail.
    if let Some(value) = receipts.and_then(|line| HeaderValue::try_from(line).ok()) {
        response.headers_mut().insert(RECEIPT, value);
    }
    Ok(response)
}
