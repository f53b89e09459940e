//! Mock OpenAI-compatible backend for gateways that reach their workers over HTTP.
//!
//! Streams one SSE event per token, each in a separate write, paced by `--step-ms`.
//! `/v1/completions` returns token IDs as vLLM does, for Starling's workers. Other routes return
//! static metadata.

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
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::LocalSet;
use tokio::time::{Instant, Sleep};

use crate::BoxError;

type MockResponse = Response<Either<Full<Bytes>, TokenStream>>;

/// The SSE events of one API.
#[derive(Debug, Clone, Copy)]
struct Events {
    token: &'static str,
    /// Sent after the last token.
    end: &'static str,
}

macro_rules! sse_event {
    ($object:literal, $choice:literal) => {
        concat!(
            r#"data: {"id":"cmpl-mock","object":""#,
            $object,
            r#"","created":1700000000,"model":"mock","choices":[{"index":0,"logprobs":null,"#,
            $choice,
            "}]}\n\n"
        )
    };
}

const CHAT_EVENTS: Events = Events {
    token: sse_event!(
        "chat.completion.chunk",
        r#""delta":{"content":" word"},"finish_reason":null"#
    ),
    end: concat!(
        sse_event!(
            "chat.completion.chunk",
            r#""delta":{},"finish_reason":"length""#
        ),
        "data: [DONE]\n\n"
    ),
};

/// 2229 is " word" in the default model's vocabulary.
const COMPLETION_EVENTS: Events = Events {
    token: sse_event!(
        "text_completion",
        r#""text":" word","token_ids":[2229],"finish_reason":null"#
    ),
    end: concat!(
        sse_event!(
            "text_completion",
            r#""text":"","token_ids":[],"finish_reason":"length""#
        ),
        "data: [DONE]\n\n"
    ),
};

const METRICS: &str = "vllm:num_requests_running 0\nvllm:num_requests_waiting 0\n\
    vllm:kv_cache_usage_perc 0\nvllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"65536\"} 1\n";

/// Serves until it is killed.
pub(crate) async fn serve(address: SocketAddr, step_ms: u64) -> Result<(), BoxError> {
    let listener = TcpListener::bind(address).await?;
    let clock = StepClock {
        start: Instant::now(),
        step: Duration::from_millis(step_ms),
    };
    let accepting = async {
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            let service = service_fn(move |request| handle_request(request, clock));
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

async fn handle_request(
    request: Request<Incoming>,
    clock: StepClock,
) -> Result<MockResponse, hyper::Error> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await?.to_bytes();
    let json_response =
        |value: Value| Response::new(Either::Left(Full::new(value.to_string().into())));

    if path == "/metrics" {
        return Ok(Response::new(Either::Left(METRICS.into())));
    }
    if !path.ends_with("/completions") {
        let model =
            json!({"id": "mock", "object": "model", "owned_by": "vllm", "max_model_len": 32_768});
        return Ok(json_response(match path.as_str() {
            "/v1/models" => json!({"object": "list", "data": [model]}),
            "/version" => json!({"version": "0.32.0"}),
            _ => json!({"model_path": "mock", "served_model_name": "mock", "status": "ok"}),
        }));
    }

    let params: Value = serde_json::from_slice(&body).unwrap_or_default();
    // Some routers rewrite `max_tokens` to `max_completion_tokens`.
    let tokens = ["max_tokens", "max_completion_tokens"]
        .iter()
        .find_map(|name| params[name].as_u64());
    let tokens = tokens.unwrap_or(16) as usize;

    let mut response = if params["stream"] == true {
        let events = match path.as_str() {
            "/v1/completions" => COMPLETION_EVENTS,
            _ => CHAT_EVENTS,
        };
        Response::new(Either::Right(TokenStream::new(events, tokens, clock)))
    } else {
        let message = json!({"role": "assistant", "content": " word".repeat(tokens)});
        let choice =
            json!({"index": 0, "message": message, "logprobs": null, "finish_reason": "length"});
        let usage =
            json!({"prompt_tokens": 1, "completion_tokens": tokens, "total_tokens": tokens + 1});
        json_response(
            json!({"id": "chatcmpl-mock", "object": "chat.completion", "created": 1_700_000_000, "model": "mock",
            "choices": [choice], "usage": usage}),
        )
    };

    let content_type = if params["stream"] == true {
        "text/event-stream"
    } else {
        "application/json"
    };
    response.headers_mut().insert(
        CONTENT_TYPE,
        hyper::header::HeaderValue::from_static(content_type),
    );
    Ok(response)
}

/// The SSE body of one response.
#[derive(Debug)]
struct TokenStream {
    events: Events,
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
            remaining: tokens + 1,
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
        let event = match self.remaining {
            0 => self.events.end,
            _ => self.events.token,
        };
        Poll::Ready(Some(Ok(Frame::data(event.into()))))
    }
}
