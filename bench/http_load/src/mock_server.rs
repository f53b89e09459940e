//! A mock of `vllm serve` 0.36 with default flags, for gateways that reach their engines over HTTP.
//!
//! Streams one SSE event per token, each in a separate write. `/v1/completions` takes and returns
//! token IDs, for Starling's workers.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::{Frame, Incoming};
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::task::LocalSet;
use tokio::time::{Instant, Sleep};

use crate::BoxError;

type MockResponse = Response<Either<Full<Bytes>, TokenStream>>;

const CHAT: &str = "/v1/chat/completions";
const COMPLETIONS: &str = "/v1/completions";
const EMBEDDINGS: &str = "/v1/embeddings";
/// Every output token. 2229 is " word" in the default model's vocabulary.
const CHAT_TOKEN: &str = r#""delta":{"content":" word"}"#;
const COMPLETION_TOKEN: &str = r#""text":" word","token_ids":[2229]"#;
const EMBEDDING_SIZE: usize = 1_024;
const METRICS: &str = "vllm:num_requests_running 0\nvllm:num_requests_waiting 0\n\
    vllm:kv_cache_usage_perc 0\n\
    vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"65536\"} 1\n";

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ServerConfig {
    address: SocketAddr,
    /// The time between a stream's tokens.
    step_ms: u64,
    /// Whether the model makes embeddings instead of text.
    is_pooling: bool,
}

/// Serves until it is killed.
pub(crate) async fn serve(config: ServerConfig) -> Result<(), BoxError> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(config.address)?;
    // All streams of a round connect at once.
    let listener = socket.listen(4_096)?;
    let server = MockServer {
        clock: StepClock {
            start: Instant::now(),
            step: Duration::from_millis(config.step_ms),
        },
        is_pooling: config.is_pooling,
    };

    let accepting = async {
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            let service = service_fn(move |request| server.respond(request));
            let connection = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(socket), service);
            // Ignore client disconnects.
            tokio::task::spawn_local(async { connection.await.ok() });
        }
    };
    LocalSet::new().run_until(accepting).await
}

/// Simulated engine steps, synchronized across streams as in a batch.
#[derive(Debug, Clone, Copy)]
struct StepClock {
    start: Instant,
    step: Duration,
}

impl StepClock {
    fn next_step(&self) -> Instant {
        let steps = self.start.elapsed().as_nanos() / self.step.as_nanos().max(1) + 1;
        self.start + self.step * u32::try_from(steps).unwrap_or(u32::MAX)
    }
}

/// The fields of a request that affect the response.
#[derive(Debug, Deserialize)]
struct Params<'a> {
    #[serde(borrow)]
    prompt: Option<&'a RawValue>,
    #[serde(borrow)]
    input: Option<&'a RawValue>,
    max_tokens: Option<usize>,
    /// Some routers rewrite `max_tokens` to this.
    max_completion_tokens: Option<usize>,
    stream: Option<bool>,
}

#[derive(Debug, Clone, Copy)]
struct MockServer {
    clock: StepClock,
    is_pooling: bool,
}

impl MockServer {
    async fn respond(self, request: Request<Incoming>) -> Result<MockResponse, BoxError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let path = head.uri.path();
        let post_routes = if self.is_pooling {
            [EMBEDDINGS, "/pooling"]
        } else {
            [CHAT, COMPLETIONS]
        };

        match path {
            "/health" => text_response(StatusCode::OK, ""),
            "/metrics" => text_response(StatusCode::OK, METRICS),
            "/version" => json_response(json!({"version": "0.36.0"})),
            "/v1/models" => json_response(json!({"object": "list", "data": [
                {"id": "mock", "object": "model", "owned_by": "vllm", "max_model_len": 1 << 20},
            ]})),
            // Workers infer a model's task from these two statuses.
            _ if !post_routes.contains(&path) => text_response(StatusCode::NOT_FOUND, ""),
            _ if head.method != Method::POST => text_response(StatusCode::METHOD_NOT_ALLOWED, ""),
            _ if self.is_pooling => embed(&serde_json::from_slice(&body)?),
            _ => self.generate(&serde_json::from_slice(&body)?),
        }
    }

    fn generate(self, params: &Params<'_>) -> Result<MockResponse, BoxError> {
        let tokens = params.max_tokens.or(params.max_completion_tokens);
        let tokens = tokens.unwrap_or(16);
        let usage =
            json!({"prompt_tokens": 1, "completion_tokens": tokens, "total_tokens": tokens + 1});

        if params.stream == Some(true) {
            let events = match params.prompt {
                Some(prompt) => Events::for_completion(prompt, &usage),
                None => Events::for_chat(),
            };
            let stream = Either::Right(TokenStream::new(events, tokens, self.clock));
            let response = Response::builder().header(CONTENT_TYPE, "text/event-stream");
            return Ok(response.body(stream)?);
        }

        let text = " word".repeat(tokens);
        let mut choice = json!({"index": 0, "logprobs": null, "finish_reason": "length"});
        match params.prompt {
            Some(_) => choice["text"] = text.into(),
            None => choice["message"] = json!({"role": "assistant", "content": text}),
        }
        json_response(json!({
            "id": "chatcmpl-mock",
            "object": "chat.completion",
            "created": 1_700_000_000,
            "model": "mock",
            "choices": [choice],
            "usage": usage,
        }))
    }
}

fn embed(params: &Params<'_>) -> Result<MockResponse, BoxError> {
    let input = params.input.ok_or("missing input")?.get();
    let is_batch = input.starts_with("[[") || input.starts_with("[\"");
    let num_inputs = if is_batch {
        serde_json::from_str::<Vec<&RawValue>>(input)?.len()
    } else {
        1
    };

    let vector = ["-0.0123456789012345"; EMBEDDING_SIZE].join(",");
    let item =
        |index| format!(r#"{{"index":{index},"object":"embedding","embedding":[{vector}]}}"#);
    let data = (0..num_inputs).map(item).collect::<Vec<_>>().join(",");
    let usage = json!({"prompt_tokens": num_inputs, "total_tokens": num_inputs});
    json_response(format!(
        r#"{{"id":"embd-mock","object":"list","model":"mock","data":[{data}],"usage":{usage}}}"#
    ))
}

fn text_response(status: StatusCode, text: &'static str) -> Result<MockResponse, BoxError> {
    let response = Response::builder().status(status);
    Ok(response.body(Either::Left(text.into()))?)
}

fn json_response(body: impl ToString) -> Result<MockResponse, BoxError> {
    let response = Response::builder().header(CONTENT_TYPE, "application/json");
    Ok(response.body(Either::Left(body.to_string().into()))?)
}

/// What a stream sends with its first token, with its last, and with each one between.
#[derive(Debug)]
struct Events {
    first: Option<Bytes>,
    middle: Bytes,
    last: Bytes,
}

impl Events {
    fn for_chat() -> Self {
        let event = |reason| format_token_event("chat.completion.chunk", CHAT_TOKEN, reason);
        Self {
            first: None,
            middle: event("null").into(),
            last: format!("{}data: [DONE]\n\n", event("\"length\"")).into(),
        }
    }

    /// With `return_token_ids`, vLLM echoes the prompt in the first event.
    fn for_completion(prompt: &RawValue, usage: &Value) -> Self {
        let event = |echo: &str, reason| {
            let fields =
                format!(r#"{COMPLETION_TOKEN},"stop_reason":null,"prompt_token_ids":{echo}"#);
            format_token_event("text_completion", &fields, reason)
        };
        let usage = format_event("text_completion", "", usage);
        Self {
            first: Some(event(prompt.get(), "null").into()),
            middle: event("null", "null").into(),
            last: format!("{}{usage}data: [DONE]\n\n", event("null", "\"length\"")).into(),
        }
    }
}

fn format_token_event(object: &str, fields: &str, finish_reason: &str) -> String {
    let choice =
        format!(r#"{{"index":0,{fields},"logprobs":null,"finish_reason":{finish_reason}}}"#);
    format_event(object, &choice, &Value::Null)
}

fn format_event(object: &str, choices: &str, usage: &Value) -> String {
    let head =
        format!(r#""id":"cmpl-mock","object":"{object}","created":1700000000,"model":"mock""#);
    format!("data: {{{head},\"choices\":[{choices}],\"usage\":{usage}}}\n\n")
}

/// The SSE body of one response.
#[derive(Debug)]
struct TokenStream {
    events: Events,
    /// Tokens not yet sent.
    remaining: usize,
    clock: StepClock,
    /// `None` if the stream is unpaced.
    step_timer: Option<Pin<Box<Sleep>>>,
    needs_flush: bool,
}

impl TokenStream {
    fn new(events: Events, tokens: usize, clock: StepClock) -> Self {
        let step_timer =
            (!clock.step.is_zero()).then(|| Box::pin(tokio::time::sleep_until(clock.next_step())));
        Self {
            events,
            remaining: tokens,
            clock,
            step_timer,
            needs_flush: false,
        }
    }
}

impl hyper::body::Body for TokenStream {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let clock = self.clock;
        if let Some(step_timer) = &mut self.step_timer {
            std::task::ready!(step_timer.as_mut().poll(cx));
            step_timer.as_mut().reset(clock.next_step());
        } else if std::mem::take(&mut self.needs_flush) {
            // hyper flushes when the body returns `Pending`.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.needs_flush = true;
        self.remaining -= 1;
        let event = match (self.events.first.take(), self.remaining) {
            (_, 0) => self.events.last.clone(),
            (Some(first), _) => first,
            (None, _) => self.events.middle.clone(),
        };
        Poll::Ready(Some(Ok(Frame::data(event))))
    }
}
