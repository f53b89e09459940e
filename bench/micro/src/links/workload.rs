//! Workload and measurement code shared by all transports, which implement [`Client`], [`Rx`] and
//! [`Tx`]. A source process produces tokens, and a sink process opens the streams and measures
//! them.
//!
//! `bench/peers/velo` includes this file by path, so it must not depend on Starling crates.

#![allow(
    missing_docs,
    unreachable_pub,
    dead_code,
    reason = "shared by two benchmark binaries"
)]

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub type BoxError = Box<dyn Error + Send + Sync>;

/// A streamed token: about 30 bytes of MessagePack.
#[derive(Debug, Serialize, Deserialize)]
pub struct Token<'a> {
    pub index: u32,
    pub id: u32,
    /// Read from the monotonic clock, which both processes share.
    pub sent_at_ns: u64,
    pub text: &'a str,
}

/// Parameters that the sink sends when opening a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamSpec {
    /// Index of this stream.
    pub stream: u32,
    /// Total number of streams.
    pub streams: u32,
    /// Interval between tokens, or 0 for unpaced.
    pub interval_us: u64,
}

pub fn encode_spec(spec: StreamSpec) -> Vec<u8> {
    rmp_serde::to_vec(&spec).unwrap_or_default()
}

pub fn decode_spec(bytes: &[u8]) -> Option<StreamSpec> {
    starling_codec::decode(bytes).ok()
}

/// Appends an encoded token.
pub fn encode_token(index: u32, out: &mut Vec<u8>) {
    let token = Token {
        index,
        id: 4_000 + index % 40_000,
        sent_at_ns: now_ns(),
        text: " token",
    };
    // Writing to a `Vec` cannot fail.
    rmp_serde::encode::write(out, &token).unwrap_or_default();
}

/// Returns the monotonic clock in nanoseconds.
pub fn now_ns() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    u64::try_from(now.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(now.tv_nsec).unwrap_or(0)
}

/// Pins the calling thread, and threads it spawns later, to one core.
pub fn pin_to_core(core: usize) -> Result<(), BoxError> {
    let mut set = rustix::thread::CpuSet::new();
    set.set(core);
    Ok(rustix::thread::sched_setaffinity(None, &set)?)
}

/// Builds a runtime with one worker thread, since each process has one core.
pub fn runtime() -> Result<tokio::runtime::Runtime, BoxError> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?)
}

/// CPU time of all threads of a process so far, ns.
pub fn cpu_ns(pid: u32) -> u64 {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let times =
        tasks.filter_map(|task| std::fs::read_to_string(task.path().join("schedstat")).ok());
    times
        .filter_map(|text| text.split(' ').next().and_then(|ns| ns.parse::<u64>().ok()))
        .sum()
}

/// Resident memory of a process, bytes.
pub fn rss_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap_or_default();
    line.split_whitespace()
        .next()
        .and_then(|kib| kib.parse::<u64>().ok())
        .unwrap_or(0)
        * 1024
}

/// The send half of a stream.
pub trait Tx: Send + 'static {
    /// Returns `false` once the receiver is closed.
    fn send(&mut self, frame: Vec<u8>) -> impl Future<Output = bool> + Send;
}

/// The receive half of a stream.
pub trait Rx: Send + 'static {
    fn recv(&mut self) -> impl Future<Output = Option<Bytes>> + Send;
}

/// The sink side of a transport.
pub trait Client: Clone + Send + Sync + 'static {
    type Rx: Rx;
    /// Opens a token stream.
    fn open(&self, spec: StreamSpec) -> impl Future<Output = Result<Self::Rx, BoxError>> + Send;
    /// Makes a unary echo call.
    fn call(&self, body: Vec<u8>) -> impl Future<Output = Result<Bytes, BoxError>> + Send;
}

/// Sends tokens until the receiver closes.
pub async fn produce(mut tx: impl Tx, spec: StreamSpec) {
    let mut ticks = (spec.interval_us > 0).then(|| {
        let period = Duration::from_micros(spec.interval_us);
        // Stagger streams across the period by Fibonacci hashing, independently of opening order.
        let phase = period
            .mul_f64(f64::from(spec.stream.wrapping_mul(2_654_435_769)) / f64::from(u32::MAX));
        let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + phase, period);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        ticks
    });
    for index in 0.. {
        if let Some(ticks) = &mut ticks {
            ticks.tick().await;
        }
        let mut frame = Vec::with_capacity(40);
        encode_token(index, &mut frame);
        if !tx.send(frame).await {
            return;
        }
    }
}

/// Size of the log-linear latency histogram: 16 buckets per power of two, about 6% resolution.
const BUCKETS: usize = 64 * 16;

/// Statistics shared by all consumers.
pub struct SinkStats {
    tokens: AtomicU64,
    /// Histogram of send-to-receive latency.
    latency_buckets: Vec<AtomicU32>,
    track_latency: AtomicBool,
    /// Arrival time of each stream's latest token in nanoseconds, or 0 before the first one.
    last_token_at: Vec<AtomicU64>,
    longest_gap: AtomicU64,
    track_gaps: AtomicBool,
    pub opened: AtomicUsize,
    pub failed: AtomicUsize,
    /// Pauses the reader of stream 0.
    pub stall_reader: AtomicBool,
    first_stream_tokens: AtomicU64,
}

impl SinkStats {
    pub fn new(streams: u32, track_latency: bool) -> Arc<Self> {
        Arc::new(Self {
            tokens: AtomicU64::new(0),
            latency_buckets: (0..BUCKETS).map(|_| AtomicU32::new(0)).collect(),
            track_latency: AtomicBool::new(track_latency),
            last_token_at: (0..streams).map(|_| AtomicU64::new(0)).collect(),
            longest_gap: AtomicU64::new(0),
            track_gaps: AtomicBool::new(false),
            opened: AtomicUsize::new(0),
            failed: AtomicUsize::new(0),
            stall_reader: AtomicBool::new(false),
            first_stream_tokens: AtomicU64::new(0),
        })
    }

    pub fn record_frame(&self, stream: u32, frame: &[u8]) {
        let Ok(token) = starling_codec::decode_strict_first::<Token<'_>>(frame) else {
            self.failed.fetch_add(1, Relaxed);
            return;
        };
        self.tokens.fetch_add(1, Relaxed);
        if !self.track_latency.load(Relaxed) {
            return;
        }
        let now = now_ns();
        self.latency_buckets[bucket(now.saturating_sub(token.sent_at_ns))].fetch_add(1, Relaxed);
        if let Some(last_token_at) = self.last_token_at.get(stream as usize) {
            let previous = last_token_at.swap(now, Relaxed);
            if previous > 0 && self.track_gaps.load(Relaxed) {
                self.longest_gap.fetch_max(now - previous, Relaxed);
            }
        }
    }

    fn reset_latencies(&self) {
        self.latency_buckets
            .iter()
            .for_each(|count| count.store(0, Relaxed));
        self.longest_gap.store(0, Relaxed);
        self.last_token_at
            .iter()
            .for_each(|last_token_at| last_token_at.store(0, Relaxed));
    }

    fn percentile(&self, quantile: f64) -> f64 {
        let counts: Vec<u64> = self
            .latency_buckets
            .iter()
            .map(|count| u64::from(count.load(Relaxed)))
            .collect();
        #[allow(
            clippy::cast_precision_loss,
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss
        )]
        let rank = (counts.iter().sum::<u64>() as f64 * quantile) as u64;
        let mut cumulative = 0;
        let found = counts.iter().position(|count| {
            cumulative += count;
            cumulative > rank
        });
        found.map_or(0.0, |index| lower_bound(index) / 1_000.0)
    }
}

fn bucket(ns: u64) -> usize {
    let ns = ns.max(16);
    let exponent = 63 - ns.leading_zeros();
    (exponent as usize * 16 + ((ns >> (exponent - 4)) & 15) as usize).min(BUCKETS - 1)
}

#[allow(clippy::cast_precision_loss)]
fn lower_bound(bucket: usize) -> f64 {
    2f64.powi(i32::try_from(bucket / 16).unwrap_or(0)) * (1.0 + (bucket % 16) as f64 / 16.0)
}

/// Reads one stream until it ends.
pub async fn consume(mut rx: impl Rx, stream: u32, stats: Arc<SinkStats>) {
    while let Some(frame) = rx.recv().await {
        stats.record_frame(stream, &frame);
        if stream == 0 {
            stats.first_stream_tokens.fetch_add(1, Relaxed);
            while stats.stall_reader.load(Relaxed) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

/// Parameters of a streaming measurement.
#[derive(Debug, Clone, Copy)]
pub struct RunConfig {
    pub streams: u32,
    pub interval_us: u64,
    pub warmup: Duration,
    pub duration: Duration,
    /// Repeats the measurement with the reader of stream 0 stalled.
    pub stall_reader: bool,
}

/// Results reported by the sink. Metrics that do not apply are zero.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Report {
    pub tokens_per_s: f64,
    /// CPU time of both processes per token or call.
    pub cpu_ns: f64,
    pub source_cpu_ns: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    /// Combined RSS of both processes.
    pub rss_bytes: f64,
    /// Combined RSS before opening any stream.
    pub baseline_rss_bytes: f64,
    /// Fraction of throughput that the other streams retain while one reader is stalled.
    pub retained_throughput: f64,
    /// Longest gap between tokens on any active stream in the last window.
    pub longest_gap_ms: f64,
    pub calls_per_s: f64,
}

struct StatsSnapshot {
    taken_at: Instant,
    tokens: u64,
    cpu: (u64, u64),
}

impl StatsSnapshot {
    fn now(stats: &SinkStats, source_pid: u32) -> Self {
        let tokens = stats.tokens.load(Relaxed) - stats.first_stream_tokens.load(Relaxed);
        Self {
            taken_at: Instant::now(),
            tokens,
            cpu: (cpu_ns(source_pid), cpu_ns(std::process::id())),
        }
    }
}

/// Opens and consumes all streams, then measures them.
pub async fn measure_streams(
    client: impl Client,
    config: RunConfig,
    source_pid: u32,
) -> Result<Report, BoxError> {
    let paced = config.interval_us > 0;
    let stats = SinkStats::new(config.streams, paced);
    let baseline_rss = combined_rss(source_pid);

    let mut readers = tokio::task::JoinSet::new();
    for stream in 0..config.streams {
        let spec = StreamSpec {
            stream,
            streams: config.streams,
            interval_us: config.interval_us,
        };
        readers.spawn(open_and_consume(client.clone(), spec, stats.clone()));
        if stream % 256 == 255 {
            wait_for(
                || stats.opened.load(Relaxed) + 256 > stream as usize,
                "streams open",
            )
            .await?;
        }
    }

    wait_for(
        || stats.opened.load(Relaxed) + stats.failed.load(Relaxed) == config.streams as usize,
        "streams open",
    )
    .await?;
    measure(&stats, config, source_pid, baseline_rss).await
}

async fn open_and_consume(client: impl Client, spec: StreamSpec, stats: Arc<SinkStats>) {
    match client.open(spec).await {
        Ok(rx) => {
            stats.opened.fetch_add(1, Relaxed);
            consume(rx, spec.stream, stats).await;
        }
        Err(error) => {
            eprintln!("open: {error}");
            stats.failed.fetch_add(1, Relaxed);
        }
    }
}

/// Measures streams that are already running, after a warmup.
pub async fn measure(
    stats: &SinkStats,
    config: RunConfig,
    source_pid: u32,
    baseline_rss: f64,
) -> Result<Report, BoxError> {
    tokio::time::sleep(config.warmup).await;
    let mut report = measure_window(stats, config, source_pid).await;
    report.baseline_rss_bytes = baseline_rss;
    if config.stall_reader {
        let baseline_rate = report.tokens_per_s;
        stats.stall_reader.store(true, Relaxed);
        tokio::time::sleep(Duration::from_millis(300)).await;
        report = Report {
            baseline_rss_bytes: baseline_rss,
            ..measure_window(stats, config, source_pid).await
        };
        report.retained_throughput = report.tokens_per_s / baseline_rate;
    }
    if stats.failed.load(Relaxed) > 0 {
        return Err(format!("{} streams or tokens failed", stats.failed.load(Relaxed)).into());
    }
    Ok(report)
}

#[allow(clippy::cast_precision_loss)]
async fn measure_window(stats: &SinkStats, config: RunConfig, source_pid: u32) -> Report {
    stats.reset_latencies();
    stats.track_gaps.store(config.stall_reader, Relaxed);
    let start = StatsSnapshot::now(stats, source_pid);
    tokio::time::sleep(config.duration).await;
    let end = StatsSnapshot::now(stats, source_pid);
    let tokens = (end.tokens - start.tokens) as f64;
    let source_cpu = (end.cpu.0 - start.cpu.0) as f64;
    let sink_cpu = (end.cpu.1 - start.cpu.1) as f64;
    Report {
        tokens_per_s: tokens / (end.taken_at - start.taken_at).as_secs_f64(),
        cpu_ns: (source_cpu + sink_cpu) / tokens,
        source_cpu_ns: source_cpu / tokens,
        p50_us: stats.percentile(0.5),
        p99_us: stats.percentile(0.99),
        rss_bytes: combined_rss(source_pid),
        longest_gap_ms: stats.longest_gap.load(Relaxed) as f64 / 1e6,
        ..Report::default()
    }
}

#[allow(clippy::cast_precision_loss)]
pub fn combined_rss(source_pid: u32) -> f64 {
    (rss_bytes(source_pid) + rss_bytes(std::process::id())) as f64
}

/// Measures unary latency sequentially, then throughput with 64 concurrent callers.
pub async fn measure_calls(
    client: impl Client,
    calls: u32,
    source_pid: u32,
) -> Result<Report, BoxError> {
    let body = vec![7; 64];
    for _ in 0..calls / 10 {
        client.call(body.clone()).await?;
    }

    let mut times = Vec::new();
    for _ in 0..calls {
        let start = Instant::now();
        let reply = client.call(body.clone()).await?;
        times.push(start.elapsed().as_secs_f64() * 1e6);
        if reply != body {
            return Err("echo response does not match the request".into());
        }
    }

    times.sort_by(f64::total_cmp);
    let percentile = |percent: usize| {
        times
            .get(times.len() * percent / 100)
            .copied()
            .unwrap_or(0.0)
    };

    let start = Instant::now();
    let cpu = cpu_ns(source_pid) + cpu_ns(std::process::id());
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..64 {
        let client = client.clone();
        let body = body.clone();
        callers.spawn(async move {
            for _ in 0..calls / 16 {
                client.call(body.clone()).await?;
            }
            Ok::<_, BoxError>(())
        });
    }
    while let Some(result) = callers.join_next().await {
        result??;
    }

    let done = f64::from(calls / 16 * 64);
    #[allow(clippy::cast_precision_loss)]
    let cpu = (cpu_ns(source_pid) + cpu_ns(std::process::id()) - cpu) as f64;
    Ok(Report {
        p50_us: percentile(50),
        p99_us: percentile(99),
        calls_per_s: done / start.elapsed().as_secs_f64(),
        cpu_ns: cpu / done,
        ..Report::default()
    })
}

/// Polls `condition` for up to 20 s.
pub async fn wait_for(condition: impl Fn() -> bool, description: &str) -> Result<(), BoxError> {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > Duration::from_secs(20) {
            return Err(format!("timed out after 20 s: {description}").into());
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    Ok(())
}

/// Arguments of a source or sink process.
#[derive(Debug, Clone)]
pub struct ChildArgs {
    pub transport: String,
    pub is_source: bool,
    /// Address and process ID of the source.
    pub address: Option<std::net::SocketAddr>,
    pub pid: u32,
    pub config: RunConfig,
    /// Number of unary calls, or 0 to measure streams.
    pub calls: u32,
}

impl ChildArgs {
    /// `side source|sink --carrier NAME [--address A --pid P] [--streams N --interval US --warm MS
    /// --measure MS
    /// --stuck 1] [--calls N]`
    pub fn parse(arguments: &[String]) -> Result<Self, BoxError> {
        let flag = |name: &str| {
            let index = arguments.iter().position(|argument| argument == name)?;
            arguments.get(index + 1).cloned()
        };
        let number = |name: &str| flag(name).map_or(Ok(0), |value| value.parse::<u64>());
        let millis = |name: &str| number(name).map(Duration::from_millis);
        Ok(Self {
            transport: flag("--carrier").unwrap_or_default(),
            is_source: arguments.iter().any(|argument| argument == "source"),
            address: flag("--address")
                .map(|address| address.parse())
                .transpose()?,
            pid: u32::try_from(number("--pid")?)?,
            config: RunConfig {
                streams: u32::try_from(number("--streams")?)?,
                interval_us: number("--interval")?,
                warmup: millis("--warm")?,
                duration: millis("--measure")?,
                stall_reader: number("--stuck")? > 0,
            },
            calls: u32::try_from(number("--calls")?)?,
        })
    }
}

/// Runs the selected measurement on a connected client.
pub async fn run_sink(client: impl Client, args: ChildArgs) -> Result<Report, BoxError> {
    if args.calls > 0 {
        return measure_calls(client, args.calls, args.pid).await;
    }
    measure_streams(client, args.config, args.pid).await
}
