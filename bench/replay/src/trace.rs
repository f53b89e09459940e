//! Request traces and the Mooncake trace reader.
//!
//! A prompt is a list of segments whose synthetic tokens derive from the segment ID. A follow-up
//! request arrives after its parent completes and starts with the parent's prompt and output.

use std::collections::HashMap;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use starling_ids::TokenId;
use starling_protocol::session::TurnEnding;
use thiserror::Error;

/// Tokens per hash ID in a Mooncake trace.
pub const TRACE_BLOCK_SIZE: u32 = 512;

pub(crate) const MAX_PROMPT_TOKENS: u32 = 16 << 20;

/// A span of synthetic prompt tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PromptSegment {
    /// Content ID. Of two segments with equal IDs, one is a prefix of the other.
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
    /// Indices of requests that must complete beforehand.
    pub dependencies: Vec<usize>,
    /// The kind of traffic that the request belongs to.
    pub kind: RequestKind,
}

/// The kind of traffic that a request belongs to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RequestKind {
    /// A request whose first dependency, if it has any, is its parent.
    #[default]
    Conversation,
    /// A turn of a recorded agent session. Its segments are its whole prompt.
    AgentTurn(TurnEnding),
    /// A short request between the turns of agents. Its segments are its whole prompt.
    Chat,
}

impl TraceRequest {
    /// Returns the index of the request whose prompt and output this one extends.
    pub fn parent(&self) -> Option<usize> {
        let parent = self.dependencies.first().copied();
        parent.filter(|_| self.kind == RequestKind::Conversation)
    }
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
    #[error("{path} line {line}: {source}; expected a JSON object with {fields}")]
    InvalidLine {
        /// Trace file path.
        path: String,
        /// One-based line number.
        line: usize,
        /// The fields that a line must have.
        fields: &'static str,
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
    /// The pause before a turn is out of range.
    #[error("pause_s {0} must be between 0 and 10^9")]
    Pause(f64),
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
            ..TraceRequest::default()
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
    let fields = "timestamp (ms), input_length, output_length, hash_ids";
    let mut trace = read_lines(path, fields, |number, line| {
        let record = MooncakeRecord::parse(line)?;
        Ok(Some(record.into_request(mix(u64::MAX, number as u64))))
    })?;

    trace.sort_by_key(|request| request.arrival_offset);
    spread_equal_timestamps(&mut trace);
    Ok(trace)
}

/// Parses each non-blank line of a file, given its index. `fields` describes a line in errors.
pub(crate) fn read_lines<T>(
    path: &Path,
    fields: &'static str,
    parse: impl Fn(usize, &str) -> Result<Option<T>, RecordError>,
) -> Result<Vec<T>, TraceError> {
    let name = || path.display().to_string();
    let text = starling_platform::fs::read_text(path).map_err(|source| TraceError::Io {
        path: name(),
        source,
    })?;

    let mut records = Vec::new();
    for (number, line) in text.lines().enumerate() {
        if line.trim().is_empty() {
            continue;
        }
        let record = parse(number, line).map_err(|source| TraceError::InvalidLine {
            path: name(),
            line: number + 1,
            fields,
            source,
        })?;
        records.extend(record);
    }

    if records.is_empty() {
        return Err(TraceError::Empty { path: name() });
    }
    Ok(records)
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
    // The longest segment seen, by the hash of its ID and of what precedes it.
    let mut longest = HashMap::<u64, u32>::new();
    // Chained hash of each request's prompt and output, which its follow-ups extend.
    let mut final_hashes = vec![0u64; trace.len()];
    let mut cached = Vec::with_capacity(trace.len());
    for (index, request) in trace.iter().enumerate() {
        let mut chain = match request.parent() {
            Some(parent) if parent < index => final_hashes[parent],
            _ => 0,
        };
        let new_tokens: u32 = request.segments.iter().map(|segment| segment.tokens).sum();
        let mut tokens = request.prompt_tokens.saturating_sub(new_tokens);
        let mut is_hit = true;
        for segment in &request.segments {
            let seen = longest.entry(mix(chain, segment.id)).or_default();
            tokens += if is_hit { segment.tokens.min(*seen) } else { 0 };
            is_hit &= segment.tokens <= *seen;
            *seen = segment.tokens.max(*seen);
            chain = mix(chain, mix(segment.id, u64::from(segment.tokens)));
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
