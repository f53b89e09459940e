//! Batch invariance: logits depend only on a sequence's own tokens and positions.

use starling_engine::backend::{Backend, Batch, BatchItem};
use starling_ids::TokenId;

use super::tiny_model::{TinyModel, VOCAB};
use super::{bits, block_ids, dense_logits, prefill};
use crate::options::KernelChoice;

fn prompt(seed: u32, len: usize) -> Vec<TokenId> {
    (0..len as u32)
        .map(|i| (i.wrapping_mul(2_654_435_761).wrapping_add(seed * 97) >> 7) % VOCAB as u32)
        .collect()
}

#[test]
fn logits_are_identical_across_chunk_sizes_threads_and_kernels() {
    let tiny = TinyModel::new(1);
    let tokens = prompt(5, 530);

    let model = tiny.load(1, KernelChoice::Auto);
    let expected = bits(&prefill(
        &mut model.backend().unwrap().0,
        &block_ids(0, 34),
        &tokens,
        0,
        512,
    ));

    for threads in [1, 2, 3] {
        let model = tiny.load(threads, KernelChoice::Auto);
        let (mut backend, _) = model.backend().unwrap();
        for chunk in [1, 7, 16, 100, 512, 4096] {
            let blocks: Vec<_> = block_ids(threads as u32, 34).into_iter().rev().collect();
            let logits = prefill(&mut backend, &blocks, &tokens, 0, chunk);
            assert_eq!(
                bits(&logits),
                expected,
                "{threads} threads, chunks of {chunk}"
            );
        }
    }

    let model = tiny.load(2, KernelChoice::Portable);
    let logits = prefill(
        &mut model.backend().unwrap().0,
        &block_ids(0, 34),
        &tokens,
        0,
        100,
    );
    assert_eq!(bits(&logits), expected, "portable kernels");
}

#[test]
fn batched_logits_match_unbatched() {
    let model = TinyModel::new(2).load(2, KernelChoice::Auto);
    let lengths = [1usize, 3, 17, 32, 33, 61, 100, 128];

    let mut unbatched = Vec::new();
    for (index, len) in lengths.into_iter().enumerate() {
        let (mut backend, _) = model.backend().unwrap();
        unbatched.push(bits(&prefill(
            &mut backend,
            &block_ids(3, 9),
            &prompt(index as u32, len),
            0,
            4096,
        )));
    }

    let (mut backend, _) = model.backend().unwrap();
    let prompts: Vec<_> = lengths
        .iter()
        .enumerate()
        .map(|(index, len)| prompt(index as u32, *len))
        .collect();
    let blocks: Vec<_> = (0..lengths.len() as u32)
        .map(|index| block_ids(index * 10, 9))
        .collect();

    // Prefill part of each prompt, then finish all of them in one mixed prefill and decode batch.
    for (index, prompt) in prompts.iter().enumerate() {
        let num_prefilled = if index.is_multiple_of(2) {
            prompt.len() - 1
        } else {
            prompt.len() / 2
        };
        if num_prefilled > 0 {
            prefill(
                &mut backend,
                &blocks[index],
                &prompt[..num_prefilled],
                0,
                13,
            );
        }
    }

    let items = prompts.iter().enumerate().map(|(index, prompt)| {
        let start = if index.is_multiple_of(2) {
            prompt.len() - 1
        } else {
            prompt.len() / 2
        };
        BatchItem {
            tokens: &prompt[start..],
            start,
            blocks: &blocks[index],
            needs_logits: true,
            adapter: None,
        }
    });
    let computed = backend
        .forward(&Batch {
            items: items.collect(),
        })
        .unwrap();

    assert_eq!(computed.rows.len(), lengths.len());
    for (index, row) in computed.rows.iter().enumerate() {
        assert_eq!(
            bits(&dense_logits(*row)),
            unbatched[index],
            "sequence {index}"
        );
    }
}

#[test]
fn transferred_kv_blocks_give_identical_logits() {
    let model = TinyModel::new(3).load(2, KernelChoice::Auto);
    let tokens = prompt(9, 200);
    let (mut first, _) = model.backend().unwrap();
    let expected = bits(&prefill(&mut first, &block_ids(0, 13), &tokens, 0, 64));
    let (mut second, _) = model.backend().unwrap();
    let target_block_ids: Vec<_> = block_ids(20, 13).into_iter().rev().collect();
    let source = first.memory().unwrap();
    let target = second.memory().unwrap();
    // Only the tokens after the full blocks are recomputed, as after a prefix cache hit.
    for (from, to) in block_ids(0, 12).iter().zip(&target_block_ids) {
        let bytes = source.read_block(*from).unwrap();
        assert_eq!(bytes.len(), model.block_bytes());
        assert!(target.write_block(*to, &bytes));
        assert_eq!(target.read_block(*to), Some(bytes));
    }
    let logits = prefill(&mut second, &target_block_ids, &tokens[192..], 192, 5);
    assert_eq!(bits(&logits), expected);
    assert!(!target.write_block(target_block_ids[0], &[0; 12]));
}

#[test]
fn out_of_range_batch_items_are_rejected() {
    let model = TinyModel::new(4).load(1, KernelChoice::Auto);
    let (mut backend, blocks) = model.backend().unwrap();
    let mut assert_rejected = |tokens: &[TokenId], start: usize, from: u32| {
        let blocks = block_ids(from, 2);
        let item = BatchItem {
            tokens,
            start,
            blocks: &blocks,
            needs_logits: true,
            adapter: None,
        };
        assert!(
            backend.forward(&Batch { items: vec![item] }).is_err(),
            "{tokens:?} at {start}, blocks from {from}"
        );
    };
    assert_rejected(&[], 0, 0);
    assert_rejected(&[VOCAB as u32], 0, 0);
    assert_rejected(&[1], 32, 0);
    assert_rejected(&[1], 0, blocks - 1);
}
