//! Asks a gateway from many connections, as fast as it answers or at a fixed rate.
//!
//! At a fixed rate a request that has to wait for a free connection counts that wait: a slow gateway must not slow its
//! own measurement.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use http_body_util::BodyExt;
use http_body_util::Full;
use hyper::Request;
use hyper::client::conn::http1::SendRequest;
use hyper::header::CONTENT_TYPE;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::net::TcpStream;
use tokio::task::LocalSet;

use crate::Failure;
use crate::flag;
use crate::prompts::Prompts;
use crate::prompts::Wanted;

/// What to do, from the command line.
#[derive(Debug)]
pub(crate) struct Plan {
    connections: usize,
    /// The end, whichever comes first.
    seconds: f64,
    requests: usize,
    /// Requests a second; 0 for as many as are answered.
    rate: f64,
    /// Prompts used in turns; 0 for a new one each time.
    distinct: usize,
    seed: u64,
    text: String,
    wanted: Wanted,
}

impl Plan {
    pub(crate) fn read(words: &[String]) -> Result<Self, Failure> {
        Ok(Self {
            connections: flag(words, "--connections", 64)?,
            seconds: flag(words, "--seconds", 5.0)?,
            requests: flag(words, "--requests", usize::MAX)?,
            rate: flag(words, "--rate", 0.0)?,
            distinct: flag(words, "--distinct", 0)?,
            seed: flag(words, "--seed", 1)?,
            text: flag(words, "--text", "README.md".to_owned())?,
            wanted: Wanted {
                model: flag(words, "--model", "mock".to_owned())?,
                words: flag(words, "--words", 200)?,
                tokens: flag(words, "--tokens", 4)?,
                stream: words.iter().any(|word| word == "--stream"),
            },
        })
    }
}

/// What all connections share.
struct Run {
    address: SocketAddr,
    began: Instant,
    until: Instant,
    requests: usize,
    rate: f64,
    tokens: usize,
    prompts: RefCell<Prompts>,
    /// Bodies used in turns.
    pool: Vec<Bytes>,
    asked: RefCell<usize>,
    seen: RefCell<Seen>,
}

/// What came back.
#[derive(Default)]
struct Seen {
    events: usize,
    failed: usize,
    /// What one of the failures said.
    failure: Option<String>,
    first_ms: Vec<f64>,
    whole_ms: Vec<f64>,
}

/// Asks as planned and prints what came of it.
pub(crate) async fn ask(address: SocketAddr, plan: &Plan) -> Result<(), Failure> {
    let mut prompts = Prompts::new(&plan.text, plan.seed, plan.wanted.clone())?;
    let pool = (0..plan.distinct).map(|_| prompts.next().into()).collect();
    let began = Instant::now();
    let run = Rc::new(Run {
        address,
        began,
        until: began + Duration::from_secs_f64(plan.seconds),
        requests: plan.requests,
        rate: plan.rate,
        tokens: plan.wanted.tokens,
        prompts: RefCell::new(prompts),
        pool,
        asked: RefCell::default(),
        seen: RefCell::default(),
    });
    let tasks = LocalSet::new();
    (0..plan.connections).for_each(|_| drop(tasks.spawn_local(run.clone().connection())));
    tasks.await;
    run.print();
    Ok(())
}

impl Run {
    /// Asks until the time is over. A connection that breaks is opened anew.
    async fn connection(self: Rc<Self>) {
        let mut open = None;
        while let Some((body, due)) = self.next().await {
            if let Err(error) = self.one(&mut open, body, due).await {
                open = None;
                let mut seen = self.seen.borrow_mut();
                seen.failed += 1;
                seen.failure.get_or_insert_with(|| error.to_string());
            }
        }
    }

    /// The next request and since when it counts, at its time.
    async fn next(&self) -> Option<(Bytes, Instant)> {
        let at = self.asked.replace_with(|asked| *asked + 1);
        let mut due = Instant::now();
        if self.rate > 0.0 {
            let planned = self.began + Duration::from_secs_f64(at as f64 / self.rate);
            let late = planned < due;
            if planned >= self.until {
                return None;
            }
            tokio::time::sleep_until(planned.into()).await;
            // A timer's own delay is not the gateway's.
            due = if late { planned } else { Instant::now() };
        }
        if at >= self.requests || due >= self.until {
            return None;
        }
        let body = match self.pool.len() {
            0 => self.prompts.borrow_mut().next().into(),
            len => self.pool[at % len].clone(),
        };
        Some((body, if self.rate > 0.0 { due } else { Instant::now() }))
    }

    async fn one(&self, open: &mut Option<SendRequest<Full<Bytes>>>, body: Bytes, due: Instant) -> Result<(), Failure> {
        if open.as_ref().is_none_or(SendRequest::is_closed) {
            let socket = TcpStream::connect(self.address).await?;
            socket.set_nodelay(true)?;
            let (sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
            tokio::task::spawn_local(connection);
            *open = Some(sender);
        }
        let Some(sender) = open else { return Err("no connection".into()) };
        sender.ready().await?;
        let request = Request::post("/v1/chat/completions")
            .header(HOST, "gateway")
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))?;
        let response = sender.send_request(request).await?;
        let status = response.status();
        let mut body = response.into_body();
        let (mut first, mut events, mut last) = (None, 0, Bytes::new());
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                first.get_or_insert_with(Instant::now);
                events += data.windows(6).filter(|six| six == b"data: ").count();
                last = data;
            }
        }
        if !status.is_success() {
            return Err(format!("{status}: {}", String::from_utf8_lossy(&last)).into());
        }
        let ms = |at: Instant| at.duration_since(due).as_secs_f64() * 1e3;
        let mut seen = self.seen.borrow_mut();
        seen.events += events;
        seen.first_ms.extend(first.map(ms));
        seen.whole_ms.push(ms(Instant::now()));
        Ok(())
    }

    fn print(&self) {
        let mut seen = self.seen.take();
        let seconds = self.began.elapsed().as_secs_f64();
        let answered = seen.whole_ms.len();
        let line = json!({
            "requests": answered,
            "failed": seen.failed,
            "failure": seen.failure,
            "seconds": seconds,
            "requests_s": answered as f64 / seconds,
            "tokens_s": (answered * self.tokens) as f64 / seconds,
            "events_each": seen.events as f64 / answered.max(1) as f64,
            "first_ms": quantiles(&mut seen.first_ms),
            "whole_ms": quantiles(&mut seen.whole_ms),
        });
        #[allow(clippy::print_stdout, reason = "the result of the program")]
        {
            println!("{line}");
        }
    }
}

/// The median and the 99th percentile.
fn quantiles(values: &mut [f64]) -> [f64; 2] {
    values.sort_by(f64::total_cmp);
    let at = |share: f64| values.get((values.len() as f64 * share) as usize).copied().unwrap_or(f64::NAN);
    [at(0.5), at(0.99)]
}
