//! HTTP load generator with closed-loop and fixed-rate modes.
//!
//! At a fixed rate, latency includes the wait for a free connection, which avoids coordinated
//! omission.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::client::conn::http1::SendRequest;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::LocalSet;

use crate::BoxError;
use crate::body_template::BodyTemplate;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LoadConfig {
    address: SocketAddr,
    path: String,
    /// A [`BodyTemplate`], and the file with its words.
    body: String,
    corpus: PathBuf,
    seed: u64,
    connections: usize,
    /// No request starts after this time, or beyond `max_requests`.
    seconds: f64,
    max_requests: Option<usize>,
    /// Requests per second. Without it, the loop is closed.
    rate: Option<f64>,
    /// Number of bodies to cycle through, or 0 to make every body unique.
    distinct: usize,
}

/// State shared by all connections.
struct LoadGenerator {
    config: LoadConfig,
    start: Instant,
    deadline: Instant,
    template: RefCell<BodyTemplate>,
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
pub(crate) async fn run(config: LoadConfig) -> Result<(), BoxError> {
    let corpus = std::fs::read_to_string(&config.corpus)
        .map_err(|error| format!("{}: {error}", config.corpus.display()))?;
    let mut template = BodyTemplate::new(&config.body, &corpus, config.seed)?;
    let pool = (0..config.distinct).map(|_| template.next_body()).collect();

    let start = Instant::now();
    let generator = Rc::new(LoadGenerator {
        start,
        deadline: start + Duration::from_secs_f64(config.seconds),
        config,
        template: RefCell::new(template),
        pool,
        issued: RefCell::default(),
        stats: RefCell::default(),
    });

    let tasks = LocalSet::new();
    for _ in 0..generator.config.connections {
        tasks.spawn_local(generator.clone().run_connection());
    }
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
        if let Some(rate) = self.config.rate {
            let scheduled = self.start + Duration::from_secs_f64(index as f64 / rate);
            let late = scheduled < due;
            if scheduled >= self.deadline {
                return None;
            }
            tokio::time::sleep_until(scheduled.into()).await;
            // Measure from the scheduled time only if all connections were busy then. Otherwise
            // measure from the wakeup, so that timer jitter does not count as latency.
            due = if late { scheduled } else { Instant::now() };
        }
        if self.config.max_requests.is_some_and(|max| index >= max) || due >= self.deadline {
            return None;
        }
        let body = match self.pool.len() {
            0 => self.template.borrow_mut().next_body(),
            len => self.pool[index % len].clone(),
        };
        Some((body, self.config.rate.map_or_else(Instant::now, |_| due)))
    }

    async fn send_request(
        &self,
        cached_sender: &mut Option<SendRequest<Full<Bytes>>>,
        body: Bytes,
        due: Instant,
    ) -> Result<(), BoxError> {
        if cached_sender.as_ref().is_none_or(SendRequest::is_closed) {
            let socket = TcpStream::connect(self.config.address).await?;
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
        let request = Request::post(&self.config.path)
            .header(HOST, "localhost")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let response = sender.send_request(request).await?;

        let status = response.status();
        let mut body = response.into_body();
        let mut first_byte_at = None;
        let mut events = 0;
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                first_byte_at.get_or_insert_with(Instant::now);
                let text = String::from_utf8_lossy(&data);
                // A stream reports a failure in an event, after its status.
                if !status.is_success() || text.contains(r#""error":{"#) {
                    return Err(format!("{status}: {text}").into());
                }
                events += text.matches("data: ").count();
            }
        }

        if !status.is_success() {
            return Err(status.to_string().into());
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
            "requests_s": completed as f64 / seconds,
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
