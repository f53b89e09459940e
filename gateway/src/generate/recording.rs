//! Records a sequence's frames, so that another gateway can continue the request.
//!
//! That gateway replays the frames, which restores the state of its detokenizer and parsers, and
//! asks a worker for the rest, as after a failover.

use std::mem::take;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_ids::TokenId;
use starling_protocol::generate::{GenerateError, GenerateFrame, GenerateSpec, PartialOutput};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelVersion, hash_fields};
use starling_protocol::origin::WeightsId;
use starling_protocol::sampling::{FinishReason, SampledToken};
use starling_protocol::weights::WeightsTag;

use crate::{Backend, GenerationStream};

/// Consecutive frames of a request with one choice.
#[derive(derive_more::Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Recording {
    version: Option<ModelVersion>,
    seed: u64,
    #[debug(skip)]
    frames: Vec<GenerateFrame>,
    adapter_digest: Option<String>,
    /// A digest of the prompt's media, which the next gateway fetches again.
    media_digest: Option<u128>,
    tag: Option<WeightsTag>,
}

impl Recording {
    pub(crate) fn extend(&mut self, later: Self) {
        self.version = later.version;
        self.tag = later.tag;
        self.adapter_digest = later.adapter_digest;
        self.media_digest = later.media_digest;
        self.seed = later.seed;
        self.frames.extend(later.frames);
    }

    pub(crate) fn without_frames(&self) -> Self {
        Self {
            frames: Vec::new(),
            adapter_digest: self.adapter_digest.clone(),
            ..*self
        }
    }

    /// Returns the token IDs of each frame, if [`Self::push_tokens`] with them has the same effect
    /// as [`Self::extend`]. `earlier` must have no frames.
    pub(crate) fn only_tokens_after(&self, earlier: &Self) -> Option<Vec<Vec<TokenId>>> {
        let only_tokens = |frame: &GenerateFrame| {
            let ids: Vec<_> = frame.tokens.iter().map(|token| token.id).collect();
            (*frame == token_frame(&ids)).then_some(ids)
        };
        if self.without_frames() != *earlier {
            return None;
        }
        self.frames.iter().map(only_tokens).collect()
    }

    /// Adds a frame that has nothing but these tokens.
    pub(crate) fn push_tokens(&mut self, ids: &[TokenId]) {
        self.frames.push(token_frame(ids));
    }

    /// Turns `spec` into a request for the rest of the output. Returns false if none remains.
    fn resume(&self, spec: &mut GenerateSpec) -> Result<bool, GenerateError> {
        let refuse = |reason: &str| GenerateError::Invalid {
            message: format!(
                "the response's gateway was lost, and {reason}; send the request again"
            ),
            param: None,
        };
        if spec.version != self.version {
            return Err(refuse("its model version is no longer served"));
        }
        if self.frames.iter().any(|frame| frame.finish.is_some()) {
            return Ok(false);
        }
        if spec.codec.is_pass_through()
            || self
                .frames
                .iter()
                .any(|frame| frame.num_new_tokens() != frame.tokens.len() as i32)
        {
            return Err(refuse(
                "the output of a pass-through request cannot be continued",
            ));
        }
        if media_digest(spec) != self.media_digest {
            return Err(refuse("the media at one of its URLs has changed"));
        }

        let tokens = self.frames.iter().flat_map(|frame| &frame.tokens);
        spec.sampling.seed = self.seed;
        spec.partial_outputs = vec![PartialOutput {
            tokens: tokens.map(|token| token.id).collect(),
            finished: false,
        }];
        Ok(spec.unfinished_choices().next().is_some())
    }
}

fn media_digest(spec: &GenerateSpec) -> Option<u128> {
    let digests = spec
        .media
        .iter()
        .map(|item| item.media.digest.0.to_le_bytes());
    (!spec.media.is_empty()).then(|| hash_fields(digests))
}

/// Replays earlier frames and records new ones.
#[derive(Debug)]
pub(crate) struct Recorder {
    earlier: Recording,
    unsaved: Mutex<Recording>,
}

impl Recorder {
    pub(crate) fn new(earlier: Recording) -> Arc<Self> {
        Arc::new(Self {
            earlier,
            unsaved: Mutex::default(),
        })
    }

    /// Returns the frames since the last call, if there are any.
    pub(crate) fn take_unsaved(&self) -> Option<Recording> {
        let mut unsaved = self.unsaved.lock();
        (!unsaved.frames.is_empty()).then(|| take(&mut *unsaved))
    }

    /// Like [`Backend::generate`].
    pub(crate) fn generate(
        self: Arc<Self>,
        backend: Arc<dyn Backend>,
        mut call: GenerateCall,
    ) -> BoxFuture<'static, Result<GenerationStream, GenerateError>> {
        Box::pin(async move {
            let is_resumed = !self.earlier.frames.is_empty();
            let replayed = stream::iter(self.earlier.frames.clone()).map(Ok);
            if is_resumed && !self.earlier.resume(&mut call.spec)? {
                // Read only if the recording reaches `max_tokens` without a finish reason.
                return Ok(replayed
                    .chain(stream::iter([Ok(length_limit_frame())]))
                    .boxed());
            }
            call.part.prompt_charged |= is_resumed;
            if let Some(version) = self.earlier.version {
                call.origin.commit(WeightsId {
                    version,
                    tag: self.earlier.tag.unwrap_or_default(),
                    adapter_digest: self.earlier.adapter_digest.clone(),
                });
            }

            let origin = call.origin.clone();
            let version = call.spec.version;
            let seed = call.spec.sampling.seed;
            let media_digest = media_digest(&call.spec);
            let recorded = backend.generate(call).await?.map_ok(move |mut frame| {
                // The worker's count would include blocks that this request computed itself.
                frame.cached_tokens.take_if(|_| is_resumed);
                let frames = vec![frame.clone()];
                let weights = origin.weights();
                self.unsaved.lock().extend(Recording {
                    version: weights.as_ref().map(|weights| weights.version).or(version),
                    tag: weights.as_ref().map(|weights| weights.tag),
                    adapter_digest: weights.and_then(|weights| weights.adapter_digest),
                    media_digest,
                    seed,
                    frames,
                });
                frame
            });
            Ok(replayed.chain(recorded).boxed())
        })
    }
}

fn token_frame(ids: &[TokenId]) -> GenerateFrame {
    let tokens = ids.iter().copied().map(SampledToken::without_logprobs);
    GenerateFrame {
        tokens: tokens.collect(),
        ..GenerateFrame::default()
    }
}

fn length_limit_frame() -> GenerateFrame {
    GenerateFrame {
        finish: Some(FinishReason::Length),
        ..GenerateFrame::default()
    }
}
