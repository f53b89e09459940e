//! The HTTP requests of scenarios. Each has a connection of its own, which closes when it is dropped.

use std::net::SocketAddr;

use hyper::header::{HeaderName, HeaderValue};
use hyper::{HeaderMap, Request};
use serde_json::{Value, json};

use crate::http::{Client, HttpError, StreamingBody};

/// Builds a greedy chat request with one user message.
pub(crate) fn chat_request(model: &str, text: &str, max_tokens: u32) -> Value {
    json!({
        "model": model,
        "messages": [{"role": "user", "content": text}],
        "max_tokens": max_tokens,
        "temperature": 0,
    })
}

/// Builds a chat request that ignores EOS and so generates exactly `max_tokens` tokens.
pub(crate) fn fixed_length_request(model: &str, text: &str, max_tokens: u32) -> Value {
    let mut body = chat_request(model, text, max_tokens);
    body["ignore_eos"] = true.into();
    body
}

pub(crate) struct RequestBuilder {
    address: SocketAddr,
    request: Box<Request<String>>,
}

impl RequestBuilder {
    pub(super) fn new(address: SocketAddr, method: &str, path: &str, body: String) -> Self {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost")
            .header("content-type", "application/json")
            .body(body);
        Self {
            address,
            request: Box::new(request.unwrap()),
        }
    }

    pub(crate) fn header(mut self, name: &'static str, value: &str) -> Self {
        let value = HeaderValue::from_str(value).unwrap();
        let headers = self.request.headers_mut();
        headers.insert(HeaderName::from_static(name), value);
        self
    }

    pub(crate) fn bearer_auth(self, key: &str) -> Self {
        self.header("authorization", &format!("Bearer {key}"))
    }

    /// Returns once the response's headers have arrived.
    pub(crate) async fn try_send(self) -> Result<Response, HttpError> {
        let client = Client::new(self.address);
        let (head, body) = Box::pin(client.open(*self.request)).await?.into_parts();
        Ok(Response {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }

    pub(crate) async fn send(self) -> Response {
        self.try_send().await.expect("the node should respond")
    }

    /// Returns the status and the whole body.
    pub(crate) async fn reply(self) -> (u16, Value) {
        let response = self.send().await;
        (response.status, response.json().await)
    }
}

pub(crate) struct Response {
    pub(crate) status: u16,
    headers: HeaderMap,
    body: StreamingBody,
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        Some(self.headers.get(name)?.to_str().unwrap())
    }

    /// Reads the body. One that is not JSON becomes a string.
    pub(crate) async fn json(mut self) -> Value {
        let mut bytes = Vec::new();
        while let Some(chunk) = self.body.next_chunk().await {
            bytes.extend_from_slice(&chunk);
        }
        serde_json::from_slice(&bytes).unwrap_or_else(|_| String::from_utf8_lossy(&bytes).into())
    }

    /// Asserts a 200 status, and returns the body's events.
    pub(crate) async fn into_stream(self) -> SseStream {
        let status = self.status;
        assert_eq!(status, 200, "{}", self.json().await);
        SseStream {
            body: self.body,
            pending: Vec::new(),
        }
    }
}

/// The server-sent events of a streaming response.
pub(crate) struct SseStream {
    body: StreamingBody,
    pending: Vec<u8>,
}

/// What a stream sent after the events that were read before.
#[derive(Debug, Default, Clone, PartialEq)]
pub(crate) struct StreamOutput {
    pub(crate) text: String,
    pub(crate) finish_reason: Option<String>,
    pub(crate) error: Option<Value>,
    /// `[DONE]` was seen.
    pub(crate) done: bool,
}

impl SseStream {
    /// Returns the next event's data, or `None` on EOF or a transport error.
    pub(crate) async fn next(&mut self) -> Option<String> {
        loop {
            let Some(end) = self.pending.windows(2).position(|pair| pair == b"\n\n") else {
                self.pending.extend(self.body.next_chunk().await?);
                continue;
            };

            let event = String::from_utf8(self.pending.drain(..end + 2).collect()).unwrap();
            if let Some(data) = event.lines().find_map(|line| line.strip_prefix("data:")) {
                return Some(data.trim().to_owned());
            }
        }
    }

    /// Returns the next text that is not empty.
    pub(crate) async fn first_text(&mut self) -> String {
        loop {
            let data = self.next().await.expect("the stream ended without text");
            let event = serde_json::from_str(&data).unwrap_or_default();
            if !text_of(&event).is_empty() {
                return text_of(&event).to_owned();
            }
        }
    }

    pub(crate) async fn read_to_end(mut self) -> StreamOutput {
        let mut output = StreamOutput::default();
        while let Some(data) = self.next().await {
            if data == "[DONE]" {
                output.done = true;
                continue;
            }

            let event: Value = serde_json::from_str(&data).expect("events are JSON");
            output.text += text_of(&event);
            if let Some(error) = event.get("error") {
                output.error = Some(error.clone());
            }
            if let Some(reason) = event["choices"][0]["finish_reason"].as_str() {
                output.finish_reason = Some(reason.to_owned());
            }
        }
        output
    }
}

/// Returns the text of a chat or completion chunk.
fn text_of(event: &Value) -> &str {
    let choice = &event["choices"][0];
    let text = choice["delta"]["content"].as_str();
    text.or(choice["text"].as_str()).unwrap_or_default()
}
