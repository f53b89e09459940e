//! Transfers leak no blocks and accept no wrong bytes, whatever happens to their control messages.
//!
//! A seed, which is also the request's ID, fixes the sequence of faults but not the scheduling.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join;
use futures::{FutureExt, StreamExt, stream};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::AttemptId;
use starling_kv_transport::TransportKind;
use tokio::time::{Instant, sleep, timeout};

use super::caches::{CacheOptions, CachePair, new_context};
use super::relay::{Fault, Message};
use crate::transfer::TransferOutcome;
use crate::transfer::admission::MAX_TRANSFERS_PER_PEER;
use crate::transfer::route::Received;

const SEEDS_PER_PATH: u64 = MAX_TRANSFERS_PER_PEER as u64;
/// With all at once, a busy machine answers no request before its timeout.
const CONCURRENT_REQUESTS_PER_PATH: usize = 24;

/// A stream never skips a message, so only a deadline ends the wait for one. The other seeds have
/// no deadline, and depend on each side's detection of a silent peer.
fn drops_messages(seed: u64) -> bool {
    seed.is_multiple_of(3)
}

fn random_delay(rng: &mut StdRng) -> Duration {
    Duration::from_millis(rng.random_range(0..400))
}

fn choose_fault(rng: &mut StdRng, seed: u64, kind: TransportKind, message: &Message) -> Fault {
    match rng.random_range(0..100_u32) {
        0..2 => Fault::freeze(),
        2..5 => Fault::Cut,
        // A slice that is announced twice fails the path, which over TCP ends all other transfers.
        5..9 if kind.is_tcp() && message.is_ready() => Fault::None,
        5..9 => Fault::Duplicate,
        9..17 => Fault::Reorder,
        17..25 if drops_messages(seed) => Fault::Drop,
        25..40 => Fault::Delay(sleep(random_delay(rng)).boxed()),
        // Meanwhile the receiver fetches blocks that the sender has released.
        _ if matches!(message, Message::End) => Fault::Delay(sleep(random_delay(rng)).boxed()),
        _ => Fault::None,
    }
}

/// Runs one request, which may be canceled or retried. Returns the result of its first attempt.
async fn run_request(pair: &CachePair, seed: u64) -> Option<Received> {
    let mut rng = StdRng::seed_from_u64(!seed);
    let num_blocks = rng.random_range(1..=12_usize);
    let delay = random_delay(&mut rng);
    sleep(2 * random_delay(&mut rng)).await;

    let deadline = drops_messages(seed).then(|| Instant::now() + Duration::from_secs(2));
    let run_attempt = |attempt| {
        let mut context = new_context(seed.into());
        context.attempt = AttemptId(attempt);
        pair.transfer(context, num_blocks, deadline)
    };
    match rng.random_range(0..8_u32) {
        0 => timeout(delay, run_attempt(0)).await.ok(),
        1 | 2 => {
            let retry = sleep(delay).then(|()| run_attempt(1));
            Some(join(run_attempt(0), retry).await.0)
        }
        _ => Some(run_attempt(0).await),
    }
}

async fn run_seeds(pair: CachePair, first_seed: u64) {
    let kind = pair.route.path.kind();
    let generators = Mutex::new(HashMap::<u64, StdRng>::new());
    let _relay = pair.sender.install_relay(move |context, message| {
        let seed = context.request.0 as u64;
        let mut generators = generators.lock();
        let rng = generators
            .entry(seed)
            .or_insert_with(|| StdRng::seed_from_u64(seed));
        choose_fault(rng, seed, kind, message)
    });

    let seeds = first_seed..first_seed + SEEDS_PER_PATH;
    let results: Vec<_> = stream::iter(seeds)
        .map(|seed| run_request(&pair, seed))
        .buffer_unordered(CONCURRENT_REQUESTS_PER_PATH)
        .collect()
        .await;
    if kind.is_tcp() {
        assert_eq!(pair.route.health.borrow().failure, None, "the path failed");
    }

    let path = pair.route.path.label();
    let (complete, failed): (Vec<Received>, Vec<Received>) = results
        .into_iter()
        .flatten()
        .partition(|received| received.outcome == TransferOutcome::Complete);
    assert!(
        !complete.is_empty(),
        "no transfer over {path} completed: {failed:?}"
    );
    assert!(
        failed.iter().any(|received| received.num_blocks > 0),
        "no transfer over {path} failed midway"
    );

    // The relay still holds the frozen streams open.
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_released_and_prefixes_are_intact_over_process_memory() {
    let pair = CachePair::start("lossy", TransportKind::Mem).await;
    run_seeds(pair, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_released_and_prefixes_are_intact_over_shared_memory() {
    let pair = CachePair::start("lossy", TransportKind::Shm).await;
    run_seeds(pair, SEEDS_PER_PATH).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_released_and_prefixes_are_intact_over_tcp() {
    let pair = CachePair::start("lossy", TransportKind::Tcp).await;
    run_seeds(pair, 2 * SEEDS_PER_PATH).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocks_are_released_and_prefixes_are_intact_between_engine_caches() {
    let engines = CacheOptions {
        is_pool: false,
        ..CacheOptions::default()
    };
    let pair = CachePair::with_options("lossy-direct", TransportKind::Shm, engines).await;
    run_seeds(pair, 3 * SEEDS_PER_PATH).await;
}
