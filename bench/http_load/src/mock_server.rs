//! A server with the OpenAI API that computes nothing: what stands behind gateways that speak HTTP to their workers.
//!
//! A stream gets one event a token, each in a write of its own, as from an engine that steps; without `--step-ms` steps
//! take no time. All else that routers ask of a worker gets an empty object.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::Either;
use http_body_util::Full;
use hyper::Request;
use hyper::Response;
use hyper::body::Frame;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::LocalSet;
use tokio::time::Instant;
use tokio::time::Sleep;

use crate::Failure;

type Answer = Response<Either<Full<Bytes>, Steps>>;

/// Serves until it is killed.
pub(crate) async fn serve(address: SocketAddr, step_ms: u64) -> Result<(), Failure> {
    let listener = TcpListener::bind(address).await?;
    let clock = Clock { began: Instant::now(), step: Duration::from_millis(step_ms) };
    let accepting = async {
        loop {
            let (socket, _) = listener.accept().await?;
            socket.set_nodelay(true)?;
            let service = service_fn(move |request| answer(request, clock));
            let served = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(socket), service);
            // A client that leaves is no fault.
            tokio::task::spawn_local(async { served.await.ok() });
        }
    };
    LocalSet::new().run_until(accepting).await
}

/// When the engine steps: the same moments for all streams, as in a batch.
#[derive(Debug, Clone, Copy)]
struct Clock {
    began: Instant,
    step: Duration,
}

impl Clock {
    fn next(&self) -> Instant {
        let steps = self.began.elapsed().as_nanos() / self.step.as_nanos().max(1) + 1;
        self.began + self.step * u32::try_from(steps).unwrap_or(u32::MAX)
    }
}

async fn answer(request: Request<Incoming>, clock: Clock) -> Result<Answer, hyper::Error> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await?.to_bytes();
    let document = |value: Value| Response::new(Either::Left(Full::new(value.to_string().into())));
    if !path.ends_with("/completions") {
        let model = json!({"id": "mock", "object": "model", "owned_by": "mock", "max_model_len": 32_768});
        return Ok(document(match path.as_str() {
            "/v1/models" => json!({"object": "list", "data": [model]}),
            _ => json!({"model_path": "mock", "served_model_name": "mock", "status": "ok"}),
        }));
    }
    let asked: Value = serde_json::from_slice(&body).unwrap_or_default();
    // Some routers write the newer name.
    let tokens = ["max_tokens", "max_completion_tokens"].iter().find_map(|name| asked[name].as_u64());
    let tokens = tokens.unwrap_or(16) as usize;
    let mut response = if asked["stream"] == true {
        Response::new(Either::Right(Steps::new(tokens, clock)))
    } else {
        let message = json!({"role": "assistant", "content": " word".repeat(tokens)});
        let choice = json!({"index": 0, "message": message, "logprobs": null, "finish_reason": "length"});
        let usage = json!({"prompt_tokens": 1, "completion_tokens": tokens, "total_tokens": tokens + 1});
        document(json!({"id": "chatcmpl-mock", "object": "chat.completion", "created": 1_700_000_000, "model": "mock",
            "choices": [choice], "usage": usage}))
    };
    let kind = if asked["stream"] == true { "text/event-stream" } else { "application/json" };
    response.headers_mut().insert(CONTENT_TYPE, hyper::header::HeaderValue::from_static(kind));
    Ok(response)
}

/// The events of one answer.
#[derive(Debug)]
struct Steps {
    left: usize,
    clock: Clock,
    /// The next step, when steps take time.
    due: Option<Pin<Box<Sleep>>>,
    /// Something was handed over since the last pause.
    wrote: bool,
}

impl Steps {
    fn new(tokens: usize, clock: Clock) -> Self {
        let due = (!clock.step.is_zero()).then(|| Box::pin(tokio::time::sleep_until(clock.next())));
        Self { left: tokens + 1, clock, due, wrote: false }
    }
}

impl hyper::body::Body for Steps {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        const EVENT: &[u8] =
            b"data: {\"id\":\"chatcmpl-mock\",\"object\":\"chat.completion.chunk\",\"created\":1700000000,\
            \"model\":\"mock\",\"choices\":[{\"index\":0,\"delta\":{\"content\":\" word\"},\"logprobs\":null,\
            \"finish_reason\":null}]}\n\n";
        const END: &[u8] =
            b"data: {\"id\":\"chatcmpl-mock\",\"object\":\"chat.completion.chunk\",\"created\":1700000000,\
            \"model\":\"mock\",\"choices\":[{\"index\":0,\"delta\":{},\"logprobs\":null,\
            \"finish_reason\":\"length\"}]}\n\ndata: [DONE]\n\n";
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let clock = self.clock;
        if let Some(due) = &mut self.due {
            std::task::ready!(due.as_mut().poll(cx));
            due.as_mut().reset(clock.next());
        } else if std::mem::take(&mut self.wrote) {
            // The server writes what it has when the body pauses.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        self.wrote = true;
        self.left -= 1;
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(if self.left == 0 { END } else { EVENT })))))
    }
}
