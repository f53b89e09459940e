//! Tests live migration between two schedulers.

use super::*;
use crate::interface::kv_cache::IncomingBlocks;

struct Migration {
    id: SequenceId,
    /// Source blocks pinned so far.
    pinned: Vec<BlockId>,
}

impl Migration {
    fn pin_full_blocks(&mut self, source: &mut Harness) {
        self.pinned.extend(
            source
                .scheduler
                .pin_sequence_blocks(self.id, self.pinned.len())
                .unwrap_or_default(),
        );
        source
            .scheduler
            .check_invariants()
            .expect("invariants hold");
    }

    /// Completes the migration. Returns false if the sequence already finished on the source.
    fn cut_over(
        mut self,
        source: &mut Harness,
        target: &mut Harness,
        original: &SequenceRequest,
    ) -> bool {
        let Some(migrated) = source.scheduler.migrate_out(self.id, self.pinned.len()) else {
            source.scheduler.release_blocks(&self.pinned);
            return false;
        };

        self.pinned.extend(migrated.block_ids);
        source
            .scheduler
            .check_invariants()
            .expect("invariants hold");

        let resumed_tokens = (migrated.tokens.len() - original.prompt.len()) as u32;
        let mut stop = original.stop.clone();
        stop.max_tokens -= resumed_tokens;
        let request = SequenceRequest {
            prompt: migrated.tokens.as_slice().into(),
            resumed_tokens,
            stop,
            ..original.clone()
        };

        let full = migrated.tokens.len() / BLOCK_SIZE;
        let hashes =
            starling_kv::hash::block_hashes(request.hash_seed, &migrated.tokens, BLOCK_SIZE);
        let local_blocks = target
            .scheduler
            .pin_prefix(&hashes[..full.min(self.pinned.len())], &migrated.tokens);

        let received = target
            .scheduler
            .reserve(self.pinned.len() - local_blocks.len())
            .unwrap_or_default();
        for (src, dst) in self.pinned[local_blocks.len()..].iter().zip(&received) {
            let src = src.0 as usize * BLOCK_SIZE;
            let dst = dst.0 as usize * BLOCK_SIZE;
            target.memory[dst..dst + BLOCK_SIZE]
                .copy_from_slice(&source.memory[src..src + BLOCK_SIZE]);
        }
        source.scheduler.release_blocks(&self.pinned);

        let incoming = IncomingBlocks {
            local: local_blocks,
            received,
            num_computed_tokens: migrated.num_computed_tokens,
        };
        target
            .scheduler
            .migrate_in(&request, incoming)
            .expect("accepted");
        target
            .scheduler
            .check_invariants()
            .expect("invariants hold");
        true
    }
}

fn combined_output(source: &Harness, target: &Harness, id: SequenceId) -> Vec<TokenId> {
    [source, target]
        .iter()
        .flat_map(|harness| harness.outputs.get(&id).cloned().unwrap_or_default())
        .collect()
}

#[test]
fn migration_recomputes_nothing() {
    let mut source = Harness::new(limits(4, 16, 32));
    let mut target = Harness::new(limits(4, 16, 32));
    let prompt: Vec<TokenId> = (40..55).collect();
    let original = request_ignoring_eos(&prompt, 20);
    source.scheduler.submit(&original).expect("has capacity");

    let mut migration = Migration {
        id: original.id,
        pinned: Vec::new(),
    };
    for _ in 0..4 {
        source.step();
        migration.pin_full_blocks(&mut source);
    }
    assert_eq!(
        migration.pinned.len(),
        4,
        "18 computed tokens in blocks of 4"
    );

    assert!(migration.cut_over(&mut source, &mut target, &original));
    source.run();
    assert_eq!(
        (
            source.scheduler.num_transfer_blocks(),
            target.scheduler.num_transfer_blocks()
        ),
        (0, 0)
    );

    let before = source.computed_tokens;
    target.run();
    assert_eq!(
        combined_output(&source, &target, original.id),
        expected_output_ignoring_eos(&prompt, 20)
    );
    assert_eq!(
        before + target.computed_tokens,
        15 + 19,
        "every token but the last is computed once"
    );
    assert_eq!(target.scheduler.load().tokens_recomputed, 0);
    assert_eq!(target.cached[&original.id], 18);
}

fn request_ignoring_eos(prompt: &[TokenId], max_tokens: u32) -> SequenceRequest {
    let base = request(1, prompt, max_tokens);
    SequenceRequest {
        stop: StopParams {
            ignore_eos: true,
            ..base.stop.clone()
        },
        ..base
    }
}

fn expected_output_ignoring_eos(prompt: &[TokenId], max_tokens: usize) -> Vec<TokenId> {
    let mut state = prompt.iter().fold(7, |state, token| digest(state, *token));
    let mut tokens = Vec::new();
    for _ in 0..max_tokens {
        tokens.push(token_after(state));
        state = digest(state, token_after(state));
    }
    tokens
}

#[test]
fn migration_queues_on_full_batch_and_releases_blocks_on_rejection() {
    let mut source = Harness::new(limits(4, 16, 32));
    let mut target = Harness::new(limits(1, 16, 32));
    target
        .scheduler
        .submit(&request(7, &[3, 2, 1], 8))
        .expect("has capacity");
    target.step();

    let original = request_ignoring_eos(&(40..55).collect::<Vec<_>>(), 12);
    source.scheduler.submit(&original).expect("has capacity");
    source.step();
    assert!(
        Migration {
            id: original.id,
            pinned: Vec::new()
        }
        .cut_over(&mut source, &mut target, &original)
    );
    assert_eq!(target.scheduler.load().waiting, 1);

    source.run();
    target.run();
    assert_eq!(
        combined_output(&source, &target, original.id),
        expected_output_ignoring_eos(&original.prompt, 12)
    );
    assert_eq!(
        target.cached[&original.id], 15,
        "all blocks are kept while waiting, including the partial one"
    );
    assert_eq!(target.scheduler.load().tokens_recomputed, 0);

    let reserved = target.scheduler.reserve(3).expect("has capacity");
    let rejected = target.scheduler.migrate_in(
        &request(2, &[], 4),
        IncomingBlocks {
            received: reserved,
            ..IncomingBlocks::default()
        },
    );
    assert_eq!(rejected, Err(SubmitError::EmptyPrompt));
    target
        .scheduler
        .check_invariants()
        .expect("invariants hold");
    assert_eq!(target.scheduler.migrate_out(SequenceId(99), 0), None);
}

#[test]
fn running_sequence_reclaims_blocks_from_queued_migration() {
    let mut source = Harness::new(limits(4, 16, 32));
    let mut target = Harness::new(limits(1, 16, 8));

    let local = request_ignoring_eos(&[3, 2, 1], 24);
    target
        .scheduler
        .submit(&SequenceRequest {
            id: SequenceId(7),
            ..local.clone()
        })
        .expect("has capacity");
    target.step();

    let original = request_ignoring_eos(&(40..55).collect::<Vec<_>>(), 8);
    source.scheduler.submit(&original).expect("has capacity");
    source.step();
    assert!(
        Migration {
            id: original.id,
            pinned: Vec::new()
        }
        .cut_over(&mut source, &mut target, &original)
    );
    assert_eq!(
        target.scheduler.load().blocks_pinned,
        1 + 4,
        "both sequences hold blocks"
    );

    target.run();
    assert_eq!(
        target.outputs[&SequenceId(7)],
        expected_output_ignoring_eos(&local.prompt, 24)
    );
    assert_eq!(
        combined_output(&source, &target, original.id),
        expected_output_ignoring_eos(&original.prompt, 8)
    );
    assert_eq!(
        target.scheduler.preemptions(),
        0,
        "no running sequence was preempted"
    );
}

#[test]
fn queued_migration_without_blocks_counts_cache_hits_at_admission() {
    let mut target = Harness::new(limits(1, 16, 32));
    let prompt: Vec<TokenId> = (40..55).collect();
    target
        .scheduler
        .submit(&request_ignoring_eos(&prompt, 2))
        .expect("has capacity");
    target.run();

    let first = expected_output_ignoring_eos(&prompt, 1)[0];
    let prompt_after: Vec<TokenId> = prompt.iter().copied().chain([first]).collect();

    for (index, mismatched) in [(0, false), (1, true)] {
        let local = SequenceRequest {
            id: SequenceId(70 + index),
            ..request_ignoring_eos(&[3, 2, 1 + index as TokenId], 8)
        };
        target.scheduler.submit(&local).expect("has capacity");
        target.step();

        // The migration has either no blocks or blocks of a different prefix.
        let other: Vec<TokenId> = prompt[..4].to_vec();
        let hashes = starling_kv::hash::block_hashes(HashSeed(1), &other, BLOCK_SIZE);
        let local_blocks = if mismatched {
            target.scheduler.pin_prefix(&hashes, &other)
        } else {
            Vec::new()
        };
        let different: Vec<TokenId> = (60..75).collect();
        let (tokens, cached) = if mismatched {
            (&different, 0)
        } else {
            (&prompt_after, 12)
        };
        assert_eq!(local_blocks.len(), usize::from(mismatched));

        let migrated = SequenceRequest {
            id: SequenceId(20 + index),
            resumed_tokens: 1,
            ..request_ignoring_eos(tokens, 4)
        };

        let before = target.scheduler.load();
        target
            .scheduler
            .migrate_in(
                &migrated,
                IncomingBlocks {
                    local: local_blocks,
                    ..IncomingBlocks::default()
                },
            )
            .expect("accepted");
        assert_eq!(
            (
                target.scheduler.load().waiting,
                target.scheduler.num_transfer_blocks()
            ),
            (1, 0)
        );

        target.run();
        let after = target.scheduler.load();
        assert_eq!(
            target.outputs[&migrated.id],
            expected_output_ignoring_eos(tokens, 4)
        );
        assert_eq!(
            target.cached[&migrated.id], cached,
            "cache hit at admission"
        );
        assert_eq!(
            after.tokens_cached - before.tokens_cached,
            u64::from(cached)
        );
        let recomputed = after.tokens_recomputed - before.tokens_recomputed;
        assert_eq!(
            recomputed,
            tokens.len() as u64 - 1 - u64::from(cached),
            "uncached tokens are recomputed"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Migrates sequences at arbitrary steps, with preemption and prefix sharing.
    #[test]
    fn migration_preserves_output_and_leaks_no_blocks(
        jobs in proptest::collection::vec((1usize..20, 0u32..3, 1u32..24, 0usize..30, any::<bool>()), 1..6),
        batch in 1u32..4,
        blocks in 20u32..40,
    ) {
        let mut source = Harness::new(limits(4, 16, blocks));
        let mut target = Harness::new(limits(batch, 16, blocks));
        let prompts = jobs.iter().map(|(len, kind, tokens, ..)| {
            let prompt: Vec<TokenId> = (0..*len as u32).map(|index| 1 + (kind * 7 + index * (1 + kind)) % 90).collect();
            (prompt, *tokens)
        });
        let requests: Vec<SequenceRequest> =
            (0..).zip(prompts).map(|(id, (prompt, tokens))| request(id, &prompt, tokens)).collect();
        for request in &requests {
            prop_assert!(source.scheduler.submit(request).is_ok());
        }
        let mut migrations: Vec<Option<Migration>> =
            requests.iter().map(|request| Some(Migration { id: request.id, pinned: Vec::new() })).collect();
        for step in 0..40 {
            if !source.scheduler.is_idle() {
                source.step();
            }
            if !target.scheduler.is_idle() {
                target.step();
            }
            for (index, (.., cutover_step, precopy)) in jobs.iter().enumerate() {
                match &mut migrations[index] {
                    Some(migration) if *precopy && step < *cutover_step => migration.pin_full_blocks(&mut source),
                    Some(_) if step == *cutover_step => {
                        let migration = migrations[index].take().expect("migration pending");
                        migration.cut_over(&mut source, &mut target, &requests[index]);
                    }
                    _ => {}
                }
            }
        }
        source.run();
        target.run();
        prop_assert_eq!((source.scheduler.num_transfer_blocks(), target.scheduler.num_transfer_blocks()), (0, 0));
        for request in &requests {
            let expected = expected_output(&request.prompt, request.stop.max_tokens as usize);
            prop_assert_eq!(combined_output(&source, &target, request.id), expected);
        }
    }
}
