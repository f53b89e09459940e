//! HTTP load generator with closed-loop and fixed-rate modes.
//!
//! At a fixed rate, latency includes the wait for a free connection, which avoids coordinated
//! omission.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::SendRequest;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::LocalSet;

use crate::prompts::{PromptGenerator, RequestSpec};
use crate::{BoxError, parse_flag};

#[derive(Debug)]
pub(crate) struct LoadConfig {
    connections: usize,
    /// The run ends after this time or after `max_requests`, whichever comes first.
    seconds: f64,
    max_requests: usize,
    /// Requests per second, or 0 for a closed loop.
    rate: f64,
    /// Number of prompts to cycle through, or 0 to make every prompt unique.
    distinct_prompts: usize,
    seed: u64,
    text_path: String,
    request_spec: RequestSpec,
}

impl LoadConfig {
    pub(crate) fn from_args(args: &[String]) -> Result<Self, BoxError> {
        Ok(Self {
            connections: parse_flag(args, "--connections", 64)?,
            seconds: parse_flag(args, "--seconds", 5.0)?,
            max_requests: parse_flag(args, "--requests", usize::MAX)?,
            rate: parse_flag(args, "--rate", 0.0)?,
            distinct_prompts: parse_flag(args, "--distinct", 0)?,
            seed: parse_flag(args, "--seed", 1)?,
            text_path: parse_flag(args, "--text", "README.md".to_owned())?,
            request_spec: RequestSpec {
                model: parse_flag(args, "--model", "mock".to_owned())?,
                prompt_words: parse_flag(args, "--words", 200)?,
                max_tokens: parse_flag(args, "--tokens", 4)?,
                stream: args.iter().any(|arg| arg == "--stream"),
            },
        })
    }
}

/// State shared by all connections.
struct LoadGenerator {
    address: SocketAddr,
    start: Instant,
    deadline: Instant,
    max_requests: usize,
    rate: f64,
    tokens: usize,
    prompts: RefCell<PromptGenerator>,
    /// Pregenerated request bodies, used round-robin.
    pool: Vec<Bytes>,
    issued: RefCell<usize>,
    stats: RefCell<LoadStats>,
}

#[derive(Default)]
struct LoadStats {
    events: usize,
    failed: usize,
    first_error: Option<String>,
    ttfb_ms: Vec<f64>,
    latency_ms: Vec<f64>,
}

/// Generates the load and prints the results as JSON.
pub(crate) async fn run(address: SocketAddr, config: &LoadConfig) -> Result<(), BoxError> {
    let mut prompts =
        PromptGenerator::new(&config.text_path, config.seed, config.request_spec.clone())?;
    let pool = (0..config.distinct_prompts)
        .map(|_| prompts.next_body().into())
        .collect();

    let start = Instant::now();
    let generator = Rc::new(LoadGenerator {
        address,
        start,
        deadline: start + Duration::from_secs_f64(config.seconds),
        max_requests: config.max_requests,
        rate: config.rate,
        tokens: config.request_spec.max_tokens,
        prompts: RefCell::new(prompts),
        pool,
        issued: RefCell::default(),
        stats: RefCell::default(),
    });

    let tasks = LocalSet::new();
    (0..config.connections)
        .for_each(|_| drop(tasks.spawn_local(generator.clone().run_connection())));
    tasks.await;

    generator.print_report();
    Ok(())
}

impl LoadGenerator {
    /// Sends requests until the run ends, reconnecting after errors.
    async fn run_connection(self: Rc<Self>) {
        let mut cached_sender = None;
        while let Some((body, due)) = self.next_request().await {
            if let Err(error) = self.send_request(&mut cached_sender, body, due).await {
                cached_sender = None;
                let mut stats = self.stats.borrow_mut();
                stats.failed += 1;
                stats.first_error.get_or_insert_with(|| error.to_string());
            }
        }
    }

    /// Waits until the next request is due. Returns its body and the start time for its latency.
    async fn next_request(&self) -> Option<(Bytes, Instant)> {
        let index = self.issued.replace_with(|issued| *issued + 1);
        let mut due = Instant::now();
        if self.rate > 0.0 {
            let scheduled = self.start + Duration::from_secs_f64(index as f64 / self.rate);
            let late = scheduled < due;
            if scheduled >= self.deadline {
                return None;
            }
            tokio::time::sleep_until(scheduled.into()).await;
            // Measure from the scheduled time only if all connections were busy then. Otherwise
            // measure from the wakeup, so that timer jitter does not count as latency.
            due = if late { scheduled } else { Instant::now() };
        }
        if index >= self.max_requests || due >= self.deadline {
            return None;
        }
        let body = match self.pool.len() {
            0 => self.prompts.borrow_mut().next_body().into(),
            len => self.pool[index % len].clone(),
        };
        Some((body, if self.rate > 0.0 { due } else { Instant::now() }))
    }

    async fn send_request(
        &self,
        cached_sender: &mut Option<SendRequest<Full<Bytes>>>,
        body: Bytes,
        due: Instant,
    ) -> Result<(), BoxError> {
        if cached_sender.as_ref().is_none_or(SendRequest::is_closed) {
            let socket = TcpStream::connect(self.address).await?;
            socket.set_nodelay(true)?;
            let (sender, connection) =
                hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            tokio::task::spawn_local(connection);
            *cached_sender = Some(sender);
        }

        let Some(sender) = cached_sender else {
            return Err("no connection".into());
        };
        sender.ready().await?;
        let request = Request::post("/v1/chat/completions")
            .header(HOST, "localhost")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let response = sender.send_request(request).await?;

        let status = response.status();
        let mut body = response.into_body();
        let mut first_byte_at = None;
        let mut events = 0;
        let mut last_chunk = Bytes::new();
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                first_byte_at.get_or_insert_with(Instant::now);
                events += data.windows(6).filter(|window| window == b"data: ").count();
                last_chunk = data;
            }
        }

        if !status.is_success() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&last_chunk)).into());
        }

        let ms = |instant: Instant| instant.duration_since(due).as_secs_f64() * 1e3;
        let mut stats = self.stats.borrow_mut();
        stats.events += events;
        stats.ttfb_ms.extend(first_byte_at.map(ms));
        stats.latency_ms.push(ms(Instant::now()));
        Ok(())
    }

    fn print_report(&self) {
        let mut stats = self.stats.take();
        let seconds = self.start.elapsed().as_secs_f64();
        let completed = stats.latency_ms.len();
        let line = json!({
            "requests": completed,
            "failed": stats.failed,
            "failure": stats.first_error,
            "seconds": seconds,
            "requests_s": completed as f64 / seconds,
            "tokens_s": (completed * self.tokens) as f64 / seconds,
            "events_per_request": stats.events as f64 / completed.max(1) as f64,
            "ttfb_ms": quantiles(&mut stats.ttfb_ms),
            "latency_ms": quantiles(&mut stats.latency_ms),
        });
        #[allow(clippy::print_stdout, reason = "benchmarks print their results")]
        {
            println!("{line}");
        }
    }
}

/// The median and the 99th percentile.
fn quantiles(values: &mut [f64]) -> [f64; 2] {
    values.sort_by(f64::total_cmp);
    let value_at = |quantile: f64| {
        values
            .get((values.len() as f64 * quantile) as usize)
            .copied()
            .unwrap_or(f64::NAN)
    };
    [value_at(0.5), value_at(0.99)]
}
