//! Request traces and the Mooncake trace reader.
//!
//! A prompt is a list of segments whose synthetic tokens derive from the segment ID. A follow-up
//! request arrives after its parent completes and starts with the parent's prompt and output.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use starling_ids::TokenId;
use thiserror::Error;

/// Tokens per hash ID in a Mooncake trace.
pub const TRACE_BLOCK_SIZE: u32 = 512;

const MAX_PROMPT_TOKENS: u32 = 16 << 20;

/// A span of synthetic prompt tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PromptSegment {
    /// Content ID. Equal IDs produce equal tokens.
    pub id: u64,
    /// Length in tokens.
    pub tokens: u32,
}

/// A request to replay.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct TraceRequest {
    /// Time from the start of the trace, or from the completion of the last dependency.
    pub arrival_offset: Duration,
    /// Prompt length, including tokens inherited from the parent.
    pub prompt_tokens: u32,
    /// Output length, at least 1.
    pub output_tokens: u32,
    /// Segments appended to the parent's prompt and output.
    pub segments: Vec<PromptSegment>,
    /// Indices of requests that must complete beforehand. The first is the parent.
    pub dependencies: Vec<usize>,
}

/// An error in reading a trace file.
#[derive(Debug, Error)]
pub enum TraceError {
    /// The file cannot be read.
    #[error("{path}: {source}")]
    Io {
        /// Trace file path.
        path: String,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// A line is malformed.
    #[error(
        "{path} line {line}: {source}; expected a JSON object with timestamp (ms), input_length, output_length, hash_ids"
    )]
    InvalidLine {
        /// Trace file path.
        path: String,
        /// One-based line number.
        line: usize,
        /// Parse or validation error.
        source: RecordError,
    },
    /// The trace has no requests.
    #[error("{path}: trace contains no requests")]
    Empty {
        /// Trace file path.
        path: String,
    },
}

/// Why a line of a trace is invalid.
#[derive(Debug, Error)]
pub enum RecordError {
    /// The line is not a JSON object with the required fields.
    #[error(transparent)]
    Json(serde_json::Error),
    /// The arrival time is out of range.
    #[error("timestamp {0} must be between 0 and 10^12 ms")]
    Timestamp(f64),
    /// The prompt length is out of range.
    #[error("input_length {0} must be between 1 and {MAX_PROMPT_TOKENS}")]
    InputLength(u32),
}

#[derive(Debug, Deserialize)]
struct MooncakeRecord {
    timestamp: f64,
    input_length: u32,
    output_length: u32,
    hash_ids: Vec<u64>,
}

impl MooncakeRecord {
    fn parse(line: &str) -> Result<Self, RecordError> {
        let record: Self = serde_json::from_str(line).map_err(RecordError::Json)?;
        if !(0.0..=1e12).contains(&record.timestamp) {
            return Err(RecordError::Timestamp(record.timestamp));
        }
        if !(1..=MAX_PROMPT_TOKENS).contains(&record.input_length) {
            return Err(RecordError::InputLength(record.input_length));
        }
        Ok(record)
    }

    fn into_request(self, unique_id: u64) -> TraceRequest {
        let mut remaining = self.input_length;
        let mut segments = Vec::with_capacity(self.hash_ids.len() + 1);
        for id in self.hash_ids {
            let tokens = remaining.min(TRACE_BLOCK_SIZE);
            if tokens > 0 {
                segments.push(PromptSegment { id, tokens });
            }
            remaining -= tokens;
        }

        if remaining > 0 {
            // Tokens not covered by a hash ID are unique to this request.
            segments.push(PromptSegment {
                id: unique_id,
                tokens: remaining,
            });
        }

        TraceRequest {
            arrival_offset: Duration::from_secs_f64(self.timestamp / 1e3),
            prompt_tokens: self.input_length,
            output_tokens: self.output_length.max(1),
            segments,
            dependencies: Vec::new(),
        }
    }
}

/// Reads a Mooncake trace and stably sorts it by arrival time.
///
/// Each JSON line has `timestamp` (ms), `input_length`, `output_length` and `hash_ids` (one per
/// [`TRACE_BLOCK_SIZE`] tokens).
///
/// # Errors
/// Fails if the file is unreadable, malformed or empty.
pub fn read_mooncake(path: &Path) -> Result<Vec<TraceRequest>, TraceError> {
    let name = || path.display().to_string();
    let text = fs::read_to_string(path).map_err(|source| TraceError::Io {
        path: name(),
        source,
    })?;

    let mut trace = Vec::new();
    for (number, line) in text.lines().enumerate() {
        if line.trim().is_empty() {
            continue;
        }
        let record = MooncakeRecord::parse(line).map_err(|source| TraceError::InvalidLine {
            path: name(),
            line: number + 1,
            source,
        })?;
        trace.push(record.into_request(mix(u64::MAX, number as u64)));
    }

    if trace.is_empty() {
        return Err(TraceError::Empty { path: name() });
    }

    trace.sort_by_key(|request| request.arrival_offset);
    spread_equal_timestamps(&mut trace);
    Ok(trace)
}

/// Trace timestamps are coarse, so requests that share one are spaced evenly up to the next.
fn spread_equal_timestamps(trace: &mut [TraceRequest]) {
    let mut groups = trace
        .chunk_by_mut(|a, b| a.arrival_offset == b.arrival_offset)
        .peekable();
    while let Some(group) = groups.next()
        && let Some(next) = groups.peek()
    {
        let gap = next[0].arrival_offset - group[0].arrival_offset;
        let count = group.len() as f64;
        for (index, request) in group.iter_mut().enumerate() {
            request.arrival_offset += gap.mul_f64(index as f64 / count);
        }
    }
}

/// Multiplies arrival times by `factor`, leaving think times between turns unchanged.
pub fn scale_arrivals(trace: &[TraceRequest], factor: f64) -> Vec<TraceRequest> {
    let mut trace = trace.to_vec();
    for request in &mut trace {
        if request.dependencies.is_empty() {
            request.arrival_offset = request.arrival_offset.mul_f64(factor);
        }
    }
    trace
}

/// Returns the mean requests per second, counting all turns of a session at its first arrival.
pub fn request_rate(trace: &[TraceRequest]) -> f64 {
    let last = trace
        .iter()
        .filter(|request| request.dependencies.is_empty())
        .map(|request| request.arrival_offset)
        .max()
        .unwrap_or_default();
    trace.len() as f64 / last.as_secs_f64().max(1e-3)
}

/// Appends the synthetic tokens of `segments` to `tokens`.
pub fn write_tokens(segments: &[PromptSegment], vocab_size: u32, tokens: &mut Vec<TokenId>) {
    for segment in segments {
        let mut state = mix(segment.id, 0);
        for _ in 0..segment.tokens {
            // A linear congruential generator is sufficient for token IDs.
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            tokens.push(((state >> 33) % u64::from(vocab_size.max(1))) as TokenId);
        }
    }
}

/// Returns each request's cached prefix length, assuming an unbounded, shared, instantly filled
/// cache.
pub fn ideal_cached_tokens(trace: &[TraceRequest]) -> Vec<u32> {
    let mut seen = HashSet::new();
    // Chained hash of each request's prompt and output, which its follow-ups extend.
    let mut final_hashes = vec![0u64; trace.len()];
    let mut cached = Vec::with_capacity(trace.len());
    for (index, request) in trace.iter().enumerate() {
        let mut chain = match request.dependencies.first() {
            Some(&parent) if parent < index => final_hashes[parent],
            _ => 0,
        };
        let new_tokens: u32 = request.segments.iter().map(|segment| segment.tokens).sum();
        let mut tokens = request.prompt_tokens.saturating_sub(new_tokens);
        let mut is_hit = true;
        for segment in &request.segments {
            chain = mix(chain, mix(segment.id, u64::from(segment.tokens)));
            is_hit &= !seen.insert(chain);
            tokens += if is_hit { segment.tokens } else { 0 };
        }
        final_hashes[index] = mix(chain, u64::MAX - index as u64);
        cached.push(tokens.min(request.prompt_tokens));
    }
    cached
}

/// Hashes two integers into one.
pub fn mix(a: u64, b: u64) -> u64 {
    // The finalizer of SplitMix64 (Steele, Lea, Flood 2014).
    let mut x = a ^ b.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
