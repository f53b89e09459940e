//! A disk tier reports that it cannot write, and works again once it can.

use std::sync::mpsc::{Receiver, channel};

use super::*;

/// Returns options whose observer sends each error, and `None` for a success.
fn observe(options: DiskOptions) -> (DiskOptions, Receiver<Option<String>>) {
    let (sender, outcomes) = channel();
    let observer = move |outcome: Result<(), &DiskError>| {
        sender.send(outcome.err().map(ToString::to_string)).ok();
    };
    let options = DiskOptions {
        observer: Some(Arc::new(observer)),
        ..options
    };
    (options, outcomes)
}

#[test]
fn tier_that_fails_to_open_returns_with_its_blocks_and_takes_new_ones() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(&options(dir.path(), 8));
    offload_chain(&store, 0, 2);
    store.close(TIMEOUT);

    let obstacle = dir.path().join("index.new");
    fs::create_dir(&obstacle).unwrap();
    let (options, outcomes) = observe(options(dir.path(), 8));
    let store = DiskStore::open_or_retry(&options, SPEC).unwrap();
    assert!(outcomes.recv_timeout(TIMEOUT).unwrap().is_some());
    offload_chain(&store, 10, 1);
    assert_eq!(
        (store.stats().disk.blocks, store.stats().disk.dropped),
        (0, 1)
    );

    fs::remove_dir(&obstacle).unwrap();
    wait_until("the tier opens", || outcomes.try_recv() == Ok(None));
    assert_intact(&fetch(&store, &chain(0, 2)), 0);
    let announced = store.take_events().into_iter().map(|event| match event {
        KvEvent::OffloadStored { blocks, .. } => blocks.len(),
        other => panic!("{other:?}"),
    });
    assert_eq!(announced.sum::<usize>(), 2);

    offload_chain(&store, 10, 1);
    wait_idle(&store);
    assert_intact(&fetch(&store, &chain(10, 1)), 10);
}

#[test]
fn each_write_is_reported_with_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = FaultyFile::new();
    let (options, outcomes) = observe(DiskOptions {
        file: Some(file.clone()),
        ..options(dir.path(), 8)
    });
    let store = open(&options);
    offload_chain(&store, 0, 1);
    wait_idle(&store);
    assert_eq!(Vec::from_iter(outcomes.try_iter()), [None, None]);

    file.set(FaultMode::Full);
    offload_chain(&store, 10, 1);
    let error = outcomes.recv_timeout(TIMEOUT).unwrap().unwrap();
    assert!(error.contains("blocks: no storage space"), "{error}");
}
