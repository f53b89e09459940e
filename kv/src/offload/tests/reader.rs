//! Tests streams of blocks from the disk tier.

use super::*;

const READ_TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn streams_read_concurrently() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 60));
    offload_chain(&store, 0, 40);
    wait_idle(&store);

    let reader = store.reader();
    assert!(
        reader.read(&chain(500, 3), READ_TIMEOUT).is_none(),
        "the chain is not offloaded"
    );

    let mut hashes = chain(0, 40);
    hashes.extend(chain(700, 2));
    let mut stream = reader
        .read(&hashes, READ_TIMEOUT)
        .expect("chain is offloaded");
    assert_eq!(stream.num_blocks(), 40);

    let reader_thread = std::thread::spawn(move || (read_from(&mut stream, 0), stream));
    assert_eq!(
        read_from(&mut start_fetch(&store, &hashes, READ_TIMEOUT), 0),
        40
    );
    let (num_read, stream) = reader_thread.join().expect("reader thread panicked");
    assert_eq!((num_read, stream.num_blocks()), (40, 40));

    let before = store.stats();
    drop(stream);
    assert_eq!(store.stats().disk.fetched - before.disk.fetched, 40);

    // Dropping a stream early must leave no read pending.
    let mut partial = reader
        .read(&hashes, READ_TIMEOUT)
        .expect("chain is offloaded");
    assert!(partial.next_block().is_some());
    drop(partial);
    wait_idle(&store);

    drop(store);
    assert!(
        reader.read(&hashes, READ_TIMEOUT).is_none(),
        "the store is closed"
    );
}

#[test]
fn stream_ends_at_unreadable_or_corrupt_block() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    offload_chain(&store, 0, 12);
    wait_idle(&store);

    let mut stream = store
        .reader()
        .read(&chain(0, 12), READ_TIMEOUT)
        .expect("chain is offloaded");
    assert!(stream.next_block().is_some());
    wait_until("read-ahead completes", || store.stats().pending_reads == 0);

    file.set(FaultMode::Unreadable);
    let received = 1 + read_from(&mut stream, 1);
    assert!(
        (8..12).contains(&received),
        "expected only the read-ahead blocks, received {received}"
    );
    drop(stream);
    wait_idle(&store);
    assert!(store.stats().disk.read_errors > 0);

    // Corrupt the remaining blocks.
    file.set(FaultMode::Healthy);
    let remaining = store
        .reader()
        .read(&chain(0, 12), READ_TIMEOUT)
        .expect("prefix is still offloaded")
        .num_blocks();
    assert_eq!(remaining as u32, received, "unreadable blocks are removed");

    file.pages
        .lock()
        .expect("lock")
        .iter_mut()
        .for_each(|byte| *byte ^= 1);
    assert!(
        store
            .reader()
            .read(&chain(0, 12), READ_TIMEOUT)
            .expect("corrupt blocks are still indexed")
            .next_block()
            .is_none()
    );
    wait_idle(&store);
    assert!(store.stats().disk.corrupt > 0);
}

fn read_from(stream: &mut BlockReadStream, first: u32) -> u32 {
    let mut index = first;
    while let Some(found) = stream.next_block() {
        assert_block(&found, 0, index);
        index += 1;
    }
    index - first
}

#[test]
fn stream_times_out_on_hung_disk() {
    let dir = tempfile::tempdir().expect("temp dir");
    let (store, file) = open_faulty(dir.path());
    offload_chain(&store, 0, 8);
    wait_idle(&store);

    file.set(FaultMode::Hangs);
    let mut stream = store
        .reader()
        .read(&chain(0, 8), Duration::from_millis(50))
        .expect("stall is not yet detected");
    assert!(stream.next_block().is_none());
    assert_eq!(store.stats().timeouts, 1);
    // Dropping the stream cancels the reads that have not started.
    wait_until("a read is in flight", || {
        file.has_hung.load(Ordering::Relaxed)
    });
    drop(stream);

    wait_until("the queue is empty", || store.stats().pending_reads <= 4);
    wait_until("new streams are rejected", || {
        store.reader().read(&chain(0, 8), READ_TIMEOUT).is_none()
    });
    assert!(store.stats().skipped_stalled >= 8);

    file.set(FaultMode::Healthy);
    wait_until("reads resume", || store.stats().pending_reads == 0);
    assert_eq!(
        read_from(
            &mut store
                .reader()
                .read(&chain(0, 8), READ_TIMEOUT)
                .expect("chain is offloaded"),
            0
        ),
        8
    );
    wait_idle(&store);
}

#[test]
fn announced_blocks_count_as_backlog_until_they_are_read_or_dropped() {
    let dir = tempfile::tempdir().expect("temp dir");
    let store = open(&options(dir.path(), 32));
    offload_chain(&store, 0, 20);
    wait_idle(&store);
    let open_stream = || store.reader().read(&chain(0, 20), TIMEOUT).expect("stream");
    let fixed_ms = store.stats().disk_wait_ms;
    let backlog = || {
        wait_idle(&store);
        let stats = store.stats();
        ((stats.disk_wait_ms - fixed_ms) / stats.disk.block_ms).round()
    };

    let (mut first, mut second) = (open_stream(), open_stream());
    assert_eq!(backlog(), 0.0);
    first.announce(20);
    second.announce(20);
    assert_eq!(backlog(), 40.0);

    first.read_ahead(10);
    assert!(first.next_block().is_some());
    assert_eq!(backlog(), 30.0);

    drop(first);
    assert_eq!(backlog(), 20.0);
    drop(second);
    assert_eq!(backlog(), 0.0);
}
