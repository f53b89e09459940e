//! Requests submitted to the engine thread, and their outputs.

use std::hash::Hash;
use std::sync::Arc;

use starling_cluster::transport::stream::Fault;
use starling_engine::SubmitError;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::sampling::SamplingParams;
use starling_protocol::sampling::StopParams;
use starling_protocol::structured_output::Guide;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

/// A request at one worker; chosen by the worker, never used twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RequestKey(pub(crate) u64);

/// What the engine thread hands to a request's stream.
#[derive(Debug)]
pub(crate) enum Delivery {
    /// News of one answer.
    Frame(GenerateFrame),
    /// Every answer has ended.
    End,
    /// The engine failed on the request.
    Fail(Fault),
    /// It goes on at another worker; nothing more comes from here.
    Moved,
    /// It came from another worker; its next token is the so-manieth.
    From(u32),
}

/// One request on its way into the engine.
#[derive(Debug)]
pub(crate) struct Submission {
    pub(crate) key: RequestKey,
    pub(crate) hash_seed: HashSeed,
    /// One for each answer that is wanted here.
    pub(crate) answers: Vec<AnswerStart>,
    pub(crate) sampling: SamplingParams,
    pub(crate) stop: StopParams,
    pub(crate) logprobs: Option<u8>,
    pub(crate) guide: Option<Guide>,
    pub(crate) priority: i32,
    /// Holds every frame that the request's budget allows, so the engine thread never waits for it.
    pub(crate) outbox: mpsc::Sender<Delivery>,
    /// Its number among the requests taken, or why it was not.
    pub(crate) verdict: oneshot::Sender<Result<u64, SubmitError>>,
}

/// Where one answer begins.
#[derive(Debug)]
pub(crate) struct AnswerStart {
    /// Its number in the request.
    pub(crate) choice: u32,
    /// The prompt, and what the answer has said elsewhere.
    pub(crate) tokens: Arc<[TokenId]>,
    /// How many of them it has said.
    pub(crate) answered: u32,
}
