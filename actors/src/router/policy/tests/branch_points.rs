//! Tests that prompts which share a document meet on one worker of a hybrid model.

use starling_kv::index::{LocalIndex, Overlap};

use super::*;

const NUM_WORKERS: usize = 8;
const DOCUMENT_BLOCKS: u32 = 200;

fn hybrid_fixture() -> Fixture {
    let mut fixture = Fixture::new(PolicyName::Starling, NUM_WORKERS);
    for index in 0..NUM_WORKERS {
        set_backlog(&mut fixture, index, 0);
    }
    fixture
}

fn set_backlog(fixture: &mut Fixture, index: usize, prefill_tokens: u64) {
    let report = ReportedLoad {
        received_at: fixture.now,
        prefill_tokens,
        checkpoint_blocks: 4,
        ..ReportedLoad::default()
    };
    let router = &mut fixture.router;
    router.update_load(&worker(index), Incarnation(1), report);
}

/// Routes a question about the document. `cached` lists `(worker, hit, branch point)`.
fn ask(fixture: &mut Fixture, question: u128, cached: &[(usize, u32, u32)]) -> RoutingDecision {
    let mut index = LocalIndex::default();
    let overlap = |&(worker_index, device, branch_point)| Overlap {
        owner: index.owner(&worker(worker_index)),
        device,
        total: device,
        host: 0,
        disk: 0,
        branch_point,
    };
    let overlaps: Vec<_> = cached.iter().map(overlap).collect();

    let document = 0..u128::from(DOCUMENT_BLOCKS);
    let hashes: Vec<_> = document.chain([question << 64]).map(BlockHash).collect();
    let request = SchedulingRequest {
        prompt_tokens: 16 * hashes.len() as u32 + 1,
        hashes: &hashes,
        ..SchedulingRequest::default()
    };
    let resolve_owner = |owner| index.resolve_owner(owner);
    let router = &mut fixture.router;
    let decision = router.select_from_overlaps(&request, &overlaps, resolve_owner, fixture.now);
    decision.expect("a worker is available")
}

#[test]
fn second_question_goes_to_the_branch_point_without_a_predicted_hit() {
    for index in 0..NUM_WORKERS {
        let decision = ask(&mut hybrid_fixture(), 2, &[(index, 0, DOCUMENT_BLOCKS)]);
        assert_eq!((decision.worker, decision.hit_blocks), (worker(index), 0));
    }
}

#[test]
fn second_question_follows_one_that_is_still_decoding() {
    let mut fixture = hybrid_fixture();
    let first = ask(&mut fixture, 1, &[]);
    fixture
        .router
        .record_first_token(first.reservation, fixture.now);
    (0..NUM_WORKERS).for_each(|index| set_backlog(&mut fixture, index, 0));

    let second = ask(&mut fixture, 2, &[]);
    assert_eq!((second.worker, second.hit_blocks), (first.worker, 0));
}

#[test]
fn branch_point_yields_to_a_checkpoint_and_to_a_backlog() {
    let cached = [(1, 0, DOCUMENT_BLOCKS), (2, DOCUMENT_BLOCKS, 0)];
    assert_eq!(ask(&mut hybrid_fixture(), 3, &cached).worker, worker(2));

    let mut fixture = hybrid_fixture();
    set_backlog(&mut fixture, 1, u64::from(16 * DOCUMENT_BLOCKS));
    assert_ne!(ask(&mut fixture, 3, &cached[..1]).worker, worker(1));
}
