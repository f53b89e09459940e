//! Log probabilities, computed as the log-softmax of the raw logits.

use std::cmp::Ordering;

use starling_ids::TokenId;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use super::math;
use crate::backend::LogitsRow;

/// Returns the log probabilities of a given token. A simulated backend's token has probability 1.
pub(super) fn score(row: LogitsRow<'_>, id: TokenId, count: u8) -> SampledToken {
    match row {
        LogitsRow::Dense(logits) => match math::finite_max(logits) {
            Some(max) => compute(logits, max, id, count),
            None => SampledToken::without_logprobs(id),
        },
        LogitsRow::Token(predicted) => {
            let top = TokenLogprob {
                id: predicted,
                logprob: 0.0,
            };
            SampledToken {
                id,
                logprob: Some(if id == predicted {
                    0.0
                } else {
                    f32::NEG_INFINITY
                }),
                top: vec![top; count.min(1).into()],
            }
        }
    }
}

/// Returns the log probabilities of `id` and of the top `count` tokens, with ties broken by lowest
/// ID. `max` is the highest logit.
pub(super) fn compute(logits: &[f32], max: f32, id: TokenId, count: u8) -> SampledToken {
    let norm = f64::from(max) + math::exp_sum(logits, max, 1.0).ln();
    let logprob = |id: TokenId| {
        let logit = logits
            .get(id as usize)
            .copied()
            .unwrap_or(f32::NEG_INFINITY);
        (f64::from(logit) - norm) as f32
    };
    let top = top_token_ids(logits, usize::from(count))
        .into_iter()
        .map(|id| TokenLogprob {
            id,
            logprob: logprob(id),
        });
    SampledToken {
        id,
        logprob: Some(logprob(id)),
        top: top.collect(),
    }
}

/// Selects the top `count` tokens by insertion sort, since `count` is small.
fn top_token_ids(logits: &[f32], count: usize) -> Vec<TokenId> {
    if count == 0 {
        return Vec::new();
    }

    let mut best: Vec<(f32, TokenId)> = Vec::with_capacity(count + 1);
    let insert = |best: &mut Vec<(f32, TokenId)>, id: usize, logit: f32| {
        if best.len() < count || best.last().is_some_and(|(last, _)| logit > *last) {
            let index =
                best.partition_point(|(other, _)| other.total_cmp(&logit) != Ordering::Less);
            best.insert(index, (logit, id as TokenId));
            best.truncate(count);
        }
    };

    let (chunks, rest) = logits.as_chunks::<{ math::BLOCK }>();
    for (chunk_index, chunk) in chunks.iter().enumerate() {
        // Once `best` is full, skip any chunk whose maximum cannot displace its last entry.
        let worst = best.get(count - 1);
        if worst.is_none_or(|(worst, _)| math::block_max(chunk) > *worst) {
            chunk.iter().enumerate().for_each(|(lane, logit)| {
                insert(&mut best, chunk_index * math::BLOCK + lane, *logit)
            });
        }
    }
    rest.iter()
        .enumerate()
        .for_each(|(lane, logit)| insert(&mut best, chunks.len() * math::BLOCK + lane, *logit));

    best.into_iter().map(|(_, id)| id).collect()
}
