//! Clients whose arrivals, prompts and pauses depend only on the seed.

use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use hyper::Request;
use hyper::header::AUTHORIZATION;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::history::{self, Outcome, RequestRecord};
use crate::http::{self, HttpError};

#[derive(Debug, Clone, Copy)]
pub(super) enum Endpoint {
    Chat,
    /// A named session on this endpoint is an agent's.
    Completions,
}

/// Similar clients. A character of a prompt is one token.
#[derive(Debug, Clone)]
pub(super) struct ClientGroup {
    pub(super) tenant: &'static str,
    pub(super) endpoint: Endpoint,
    /// Each burst of clients arrives at a random time in this range.
    pub(super) arrival_ms: Range<u64>,
    pub(super) num_bursts: usize,
    pub(super) burst_size: usize,
    /// A prompt starts with one of this many shared prefixes.
    pub(super) num_prefixes: usize,
    pub(super) prefix_tokens: usize,
    pub(super) unique_tokens: Range<usize>,
    pub(super) output_tokens: Range<u32>,
    /// A client with several turns names its session.
    pub(super) max_turns: usize,
    /// The length of each of the two messages that a later turn adds.
    pub(super) message_tokens: usize,
    pub(super) pause_ms: Range<u64>,
    pub(super) declared_timeout_ms: Option<u64>,
    /// When a client disconnects without notice.
    pub(super) cancel_after_ms: Option<Range<u64>>,
    pub(super) is_preemptible: bool,
    /// False for the clients that only cause a scenario's trouble.
    pub(super) is_measured: bool,
}

impl ClientGroup {
    /// Returns clients that arrive one at a time, each with one short request.
    pub(super) fn new(num_bursts: usize, arrival_ms: Range<u64>) -> Self {
        Self {
            tenant: http::TENANTS[0],
            endpoint: Endpoint::Completions,
            arrival_ms,
            num_bursts,
            burst_size: 1,
            num_prefixes: 1,
            prefix_tokens: 0,
            unique_tokens: 20..60,
            output_tokens: 3..8,
            max_turns: 1,
            message_tokens: 0,
            pause_ms: 0..1,
            declared_timeout_ms: None,
            cancel_after_ms: None,
            is_preemptible: true,
            is_measured: true,
        }
    }

    /// Runs the clients, which start no turn after `end`.
    pub(super) async fn run(&self, gateway: &http::Client, mut rng: StdRng, end: Instant) {
        let prefixes: Vec<_> = (0..self.num_prefixes)
            .map(|_| Alphanumeric.sample_string(&mut rng, self.prefix_tokens))
            .collect();

        let mut clients = Vec::new();
        for _ in 0..self.num_bursts {
            let arrival = draw_ms(&mut rng, &self.arrival_ms);
            for _ in 0..self.burst_size {
                let prefix = &prefixes[rng.random_range(0..prefixes.len())];
                let client = Client::new(self, prefix, StdRng::from_rng(&mut rng));
                clients.push(client.run(gateway, arrival, end));
            }
        }
        join_all(clients).await;
    }
}

fn draw_ms(rng: &mut StdRng, range: &Range<u64>) -> Duration {
    Duration::from_millis(rng.random_range(range.clone()))
}

struct Client<'a> {
    group: &'a ClientGroup,
    /// With a shared generator, the draws would depend on the order of the responses.
    rng: StdRng,
    session: u64,
    messages: Vec<String>,
}

impl<'a> Client<'a> {
    fn new(group: &'a ClientGroup, prefix: &str, mut rng: StdRng) -> Self {
        let unique_tokens = rng.random_range(group.unique_tokens.clone());
        let unique = Alphanumeric.sample_string(&mut rng, unique_tokens);
        Self {
            group,
            session: rng.random(),
            rng,
            messages: vec![format!("{prefix}{unique}")],
        }
    }

    async fn run(mut self, gateway: &http::Client, arrival: Duration, end: Instant) {
        let group = self.group;
        let mut delay = arrival;
        for _ in 0..group.max_turns {
            if Instant::now() + delay >= end {
                return;
            }
            sleep(delay).await;

            let sent_at = Instant::now();
            let outcome = self.send_turn(gateway).await;
            if group.is_measured {
                history::record_request(RequestRecord {
                    outcome,
                    latency: sent_at.elapsed(),
                    is_in_window: Instant::now() <= end,
                });
            }

            let draw = |_| Alphanumeric.sample_string(&mut self.rng, group.message_tokens);
            self.messages.extend((0..2).map(draw));
            delay = draw_ms(&mut self.rng, &group.pause_ms);
        }
    }

    async fn send_turn(&mut self, gateway: &http::Client) -> Outcome {
        let response = complete(gateway, self.draw_request());
        let result = match &self.group.cancel_after_ms {
            Some(range) => timeout(draw_ms(&mut self.rng, range), response).await,
            None => Ok(response.await),
        };

        match result {
            Ok(Ok(())) => Outcome::Completed,
            Ok(Err(error)) => {
                history::record("request failed", error);
                Outcome::Failed
            }
            Err(_) => Outcome::Cancelled,
        }
    }

    fn draw_request(&mut self) -> Request<String> {
        let group = self.group;
        let mut body = json!({
            "model": "simulated",
            "max_tokens": self.rng.random_range(group.output_tokens.clone()),
            "ignore_eos": true,
            "temperature": 0,
            "stream": true,
        });
        if !group.is_preemptible {
            body["presence_penalty"] = json!(0.1);
        }

        let path = match group.endpoint {
            Endpoint::Chat => {
                let roles = ["user", "assistant"].into_iter().cycle();
                body["messages"] = roles
                    .zip(&self.messages)
                    .map(|(role, content)| json!({"role": role, "content": content}))
                    .collect();
                "/v1/chat/completions"
            }
            Endpoint::Completions => {
                // Token IDs save the CPU time of tokenization.
                body["prompt"] = self.messages.concat().bytes().collect();
                "/v1/completions"
            }
        };

        let mut request = http::request("POST", path, Some(body));
        let headers = request.headers_mut();
        headers.insert(AUTHORIZATION, http::bearer(group.tenant));
        match group.declared_timeout_ms {
            Some(timeout_ms) => headers.insert(http::TIMEOUT_HEADER, timeout_ms.into()),
            None => headers.remove(http::TIMEOUT_HEADER),
        };
        if group.max_turns > 1 {
            headers.insert("x-session-id", self.session.into());
        }
        request
    }
}

async fn complete(gateway: &http::Client, request: Request<String>) -> Result<(), HttpError> {
    let body = gateway.send(request).await?.into_body();
    let mut events = body.lines().filter_map(|line| line.strip_prefix("data: "));
    match events.next_back().unwrap_or("no event") {
        "[DONE]" => Ok(()),
        last => Err(HttpError::Stream(last.to_owned())),
    }
}
