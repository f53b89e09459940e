//! End-to-end CPU backend tests, using a tiny synthetic model and the default model.

mod determinism;
mod gguf;
mod loading;
mod real_model;
mod resumption;
mod structured_output;
mod tiny_model;

use starling_engine::backend::{Backend, Batch, BatchItem, BlockId, LogitsRow};
use starling_ids::TokenId;

/// Feeds `tokens` in chunks of `chunk`, starting at position `start`; returns the logits after the
/// last one.
fn prefill(
    backend: &mut impl Backend,
    blocks: &[BlockId],
    tokens: &[TokenId],
    start: usize,
    chunk: usize,
) -> Vec<f32> {
    let mut logits = Vec::new();
    for (index, tokens) in tokens.chunks(chunk).enumerate() {
        let item = BatchItem {
            tokens,
            start: start + index * chunk,
            blocks,
            needs_logits: true,
            adapter: None,
        };
        let computed = backend.forward(&Batch { items: vec![item] }).unwrap();
        logits = dense_logits(computed.rows[0]);
    }
    logits
}

fn dense_logits(row: LogitsRow<'_>) -> Vec<f32> {
    let LogitsRow::Dense(logits) = row else {
        panic!("expected dense logits")
    };
    logits.to_vec()
}

fn bits(logits: &[f32]) -> Vec<u32> {
    logits.iter().map(|x| x.to_bits()).collect()
}

fn block_ids(from: u32, count: u32) -> Vec<BlockId> {
    (from..from + count).map(BlockId).collect()
}
