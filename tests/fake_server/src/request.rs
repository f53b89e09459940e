//! A request in a rank, and its output.

use axum::http::HeaderMap;
use serde_json::Value;
use starling_engine::SequenceRequest;
use starling_ids::TokenId;
use starling_kv::hash::BlockHasher;
use tokio::sync::mpsc::UnboundedSender;

use crate::options::BLOCK_SIZE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finish {
    Length,
    Stop,
    Abort,
}

/// The result of one step for one request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    pub(crate) token: Option<TokenId>,
    pub(crate) finish: Option<Finish>,
    pub(crate) num_cached_tokens: usize,
}

/// What the node has told the connector about a request.
pub(crate) struct Transfer {
    pub(crate) session: String,
    pub(crate) sequence: u64,
    pub(crate) serial: u64,
    pub(crate) num_loadable_tokens: usize,
    pub(crate) is_prefill_only: bool,
    pub(crate) has_failed_load: bool,
    pub(crate) num_saved_tokens: usize,
}

impl Transfer {
    pub(crate) fn parse(params: &Value) -> Option<Self> {
        Some(Self {
            session: params["session"].as_str()?.to_owned(),
            sequence: params["sequence"].as_u64()?,
            serial: params["serial"].as_u64()?,
            num_loadable_tokens: (params["num_tokens"].as_u64()?)
                .max(params["num_device_tokens"].as_u64()?)
                as usize,
            is_prefill_only: params["prefill_only"].as_bool()?,
            has_failed_load: false,
            num_saved_tokens: 0,
        })
    }
}

/// A generation request as it arrived.
#[derive(Debug, Clone)]
pub struct ReceivedRequest {
    /// The HTTP headers.
    pub headers: HeaderMap,
    /// The JSON body.
    pub body: Value,
}

/// A request as the API hands it to a rank.
pub(crate) struct Submission {
    /// The rank assigns the ID and the hash seed.
    pub(crate) sequence: SequenceRequest,
    pub(crate) salt: Option<String>,
    pub(crate) transfer: Option<Transfer>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Queued,
    Loading,
    Running,
}

pub(crate) struct Request {
    pub(crate) sequence: SequenceRequest,
    pub(crate) salt: Option<String>,
    pub(crate) transfer: Option<Transfer>,
    pub(crate) phase: Phase,
    /// The prompt and the output so far.
    pub(crate) tokens: Vec<TokenId>,
    pub(crate) hasher: BlockHasher,
    pub(crate) num_cached_tokens: usize,
    pub(crate) outputs: UnboundedSender<Output>,
}

impl Request {
    pub(crate) fn new(submission: Submission, outputs: UnboundedSender<Output>) -> Self {
        let sequence = submission.sequence;
        let mut hasher = BlockHasher::new(sequence.hash_seed, BLOCK_SIZE);
        hasher.extend(&sequence.prompt);

        Self {
            tokens: sequence.prompt.to_vec(),
            sequence,
            salt: submission.salt,
            transfer: submission.transfer,
            phase: Phase::Queued,
            hasher,
            num_cached_tokens: 0,
            outputs,
        }
    }

    pub(crate) fn send(&self, token: Option<TokenId>, finish: Option<Finish>) {
        let output = Output {
            token,
            finish,
            num_cached_tokens: self.num_cached_tokens,
        };
        self.outputs.send(output).ok();
    }
}
