//! Slices in flight: fairness, late reads and writes, and restarts of the transfer actors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::join;
use starling_kv_transport::TransportKind;
use tokio::sync::oneshot;

use super::caches::{CachePair, block_device, new_context};
use super::relay::{Fault, Message};
use crate::tests::harness::{TestNode, eventually};
use crate::transfer::TransferOutcome;
use crate::transfer::wire::{HEARTBEAT_INTERVAL, PEER_TIMEOUT, ReceiverMsg};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_transfer_overtakes_a_long_one() {
    const LONG_BLOCKS: usize = 4_000;

    for kind in [TransportKind::Shm, TransportKind::Tcp] {
        let pair = CachePair::start("fair", kind).await;
        let short = async {
            eventually("the long transfer is queued", || {
                pair.sender.blocks.num_held() > LONG_BLOCKS / 8
            })
            .await;
            pair.assert_transfer_completes(2).await;
        };

        tokio::select! {
            biased;
            long = pair.transfer(new_context(1), LONG_BLOCKS, None) => {
                panic!("the long transfer over {kind} ended first: {long:?}");
            }
            () = short => {}
        }
        pair.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_keep_a_transfer_open_with_two_slices_in_flight() {
    let pair = CachePair::start("window", TransportKind::Shm).await;
    let num_announced = Arc::new(AtomicUsize::new(0));
    let num_heartbeats = Arc::new(AtomicUsize::new(0));
    let _relay = pair.sender.install_relay({
        let num_announced = num_announced.clone();
        let num_heartbeats = num_heartbeats.clone();
        move |_, message| {
            if message.is_ready() {
                num_announced.fetch_add(1, Ordering::SeqCst);
                return Fault::Drop;
            }
            if matches!(message, Message::Receiver(ReceiverMsg::Heartbeat)) {
                num_heartbeats.fetch_add(1, Ordering::SeqCst);
            }
            Fault::None
        }
    });

    let timeout_heartbeats = PEER_TIMEOUT.div_duration_f64(HEARTBEAT_INTERVAL) as usize;
    let outlasted = async {
        eventually("the peer timeout has passed", || {
            num_heartbeats.load(Ordering::SeqCst) > timeout_heartbeats + 2
        })
        .await;
        assert_eq!(pair.sender.blocks.num_held(), 20);
    };
    tokio::select! {
        biased;
        received = pair.transfer(new_context(1), 20, None) => panic!("{received:?}"),
        () = outlasted => {}
    }

    assert_eq!(num_announced.load(Ordering::SeqCst), 2);
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slice_fetched_after_its_release_is_discarded() {
    for (kind, expected) in [
        (TransportKind::Shm, TransferOutcome::Corrupt),
        (TransportKind::Tcp, TransferOutcome::Expired),
    ] {
        let pair = CachePair::start("late-read", kind).await;
        let source = pair.sender.blocks.clone();
        let is_announced = AtomicBool::new(false);

        // The sender loses the receiver, which then learns of the slice and of nothing else.
        let _relay = pair.sender.install_relay(move |_, message| {
            if message.is_ready() {
                is_announced.store(true, Ordering::SeqCst);
                let source = source.clone();
                let released = eventually("the slice is released", move || source.num_held() == 0);
                return Fault::Delay(released.boxed());
            }
            match message {
                Message::Receiver(_) if is_announced.load(Ordering::SeqCst) => Fault::Cut,
                Message::End => Fault::freeze(),
                _ => Fault::None,
            }
        });

        let received = pair.transfer(new_context(1), 2, None).await;
        assert_eq!((received.outcome, received.num_blocks), (expected, 0));
        assert!(
            pair.route.health.borrow().failure.is_none(),
            "{kind} is not at fault"
        );
        pair.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destination_stays_reserved_while_a_copy_is_pending() {
    let pair = CachePair::start("late-write", TransportKind::Shm).await;
    let is_announced = AtomicBool::new(false);
    let _relay = pair.sender.install_relay(move |_, message| {
        if matches!(message, Message::Sender(_))
            && is_announced.swap(message.is_ready(), Ordering::SeqCst)
        {
            return Fault::Cut;
        }
        Fault::None
    });

    let blocked = block_device(&pair.route);
    let received = pair.transfer(new_context(1), 2, None).await;
    assert_eq!(
        (received.outcome, received.num_blocks),
        (TransferOutcome::PeerLost, 0)
    );
    assert_eq!(pair.receiver.blocks.num_held(), 2);

    drop(blocked);
    pair.shutdown().await;
}

/// Restarts `actor` on the selected node in the middle of a transfer.
async fn assert_recovers_from_restart(
    mut pair: CachePair,
    select_node: fn(&CachePair) -> &TestNode,
    actor: &str,
) {
    let (resume, resumed) = oneshot::channel::<()>();
    let resumed = resumed.map(drop).shared();
    let _relay = pair.sender.install_relay(move |_, message| {
        if message.is_ready() {
            return Fault::Delay(resumed.clone().boxed());
        }
        Fault::None
    });

    let restart = async {
        eventually("the blocks are held", || pair.sender.blocks.num_held() == 8).await;
        let actors = select_node(&pair).mesh.actor_registry();
        assert!(actors.inject_panic(actor).await);

        let route = pair.wait_for_next_route().await;
        drop(resume);
        route
    };
    let (_, route) = join(pair.transfer(new_context(1), 8, None), restart).await;

    let stale = pair.transfer(new_context(2), 8, None).await;
    assert_eq!(stale.num_blocks, 0, "the old path still works");

    // The failure and the end of the old path do not affect its successor.
    pair.route = route;
    pair.assert_transfer_completes(3).await;
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agent_restart_releases_blocks_and_replaces_the_path() {
    let pair = CachePair::start("agent-restart", TransportKind::Tcp).await;
    Box::pin(assert_recovers_from_restart(
        pair,
        |pair| &pair.nodes.sender,
        "workers/transfer",
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_device_restart_releases_blocks_and_replaces_the_path() {
    let pair = CachePair::start("sender-restart", TransportKind::Shm).await;
    Box::pin(assert_recovers_from_restart(
        pair,
        |pair| &pair.nodes.sender,
        "workers/cache-10-0",
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn receiver_device_restart_releases_blocks_and_replaces_the_path() {
    let pair = CachePair::start("receiver-restart", TransportKind::Shm).await;
    Box::pin(assert_recovers_from_restart(
        pair,
        |pair| &pair.nodes.receiver,
        "workers/cache-11-0",
    ))
    .await;
}
