//! What every transport must do. `mem` runs the same code as `shm`.

use std::sync::Arc;

use starling_kv_transport::{
    DeviceError, RegionError, TRAILER_BYTES, TRAILER_CHECKSUM, TransportKind,
};

use super::{Pools, TestDevice, TestServer};
use crate::buffer::SLOT_BYTES;
use crate::slice::Checksums;
use crate::{DirectError, ReadySlice, SliceClient};

const BLOCK_BYTES: u64 = 16 << 10;

/// Connects two pools, and returns the function that fetches a slice.
async fn connect(
    pools: &Arc<Pools>,
    kind: TransportKind,
) -> impl AsyncFn(ReadySlice) -> Result<(), DirectError> {
    let path = if kind.is_tcp() {
        let server = TestServer::start(pools.clone(), kind);
        Path::Tcp(server.connect().await, server)
    } else {
        let [sender, receiver] =
            [&pools.source, &pools.target].map(|pool| TestDevice::start(pool, kind));
        receiver.connect(&sender.offer);
        Path::Devices {
            receiver,
            _sender: Box::new(sender),
        }
    };

    async move |ready| match &path {
        Path::Tcp(client, server) => server.fetch(client, ready).await,
        Path::Devices { receiver, .. } => receiver.fetch(pools, ready),
    }
}

enum Path {
    Tcp(SliceClient, TestServer),
    Devices {
        receiver: TestDevice,
        _sender: Box<TestDevice>,
    },
}

async fn requested_blocks_arrive_and_no_others(kind: TransportKind) {
    // More blocks than one system call takes, several slices, and a block above a slice's limit.
    let shapes = [
        (3_000, 101),
        (1_600, BLOCK_BYTES),
        (2, u64::from(SLOT_BYTES) + 77),
    ];
    let is_requested = |id: &u32| id % 3 != 1;

    for (num_blocks, block_bytes) in shapes {
        for has_trailers in [false, true] {
            let pools = Pools::new(num_blocks, block_bytes, has_trailers);
            let fetch = connect(&pools, kind).await;
            for ready in pools.slices((0..num_blocks).filter(is_requested)) {
                fetch(ready).await.unwrap();
            }

            for id in 0..num_blocks {
                let is_right = if is_requested(&id) {
                    pools.has_arrived(id)
                } else {
                    pools.is_untouched(id)
                };
                assert!(is_right, "block {id} of {block_bytes} bytes");
            }
        }
    }
}

async fn corrupt_block_fails_only_its_slice(kind: TransportKind) {
    let trailer = (BLOCK_BYTES - TRAILER_BYTES) as usize;

    for (has_trailers, offset) in [
        (false, BLOCK_BYTES as usize - 1),
        (true, trailer - 1),
        (true, trailer + TRAILER_CHECKSUM.start),
    ] {
        let pools = Pools::new(4, BLOCK_BYTES, has_trailers);
        let fetch = connect(&pools, kind).await;
        let ready = pools.slices(0..3).remove(0);

        let mut bytes = pools.contents(1);
        bytes[offset] ^= 1;
        pools.write_source(1, &bytes);
        assert_eq!(fetch(ready).await, Err(DirectError::Corrupt), "{offset}");

        fetch(pools.slice(3)).await.unwrap();
        assert!(pools.has_arrived(3));
    }
}

async fn reused_block_is_rejected_despite_its_valid_trailer(kind: TransportKind) {
    let pools = Pools::new(2, BLOCK_BYTES, true);
    let fetch = connect(&pools, kind).await;
    let ready = pools.slice(0);

    pools.write_source(0, &pools.contents(1));
    assert_eq!(fetch(ready).await, Err(DirectError::Corrupt));
}

async fn malformed_slice_writes_nothing(kind: TransportKind) {
    let pools = Pools::new(1, BLOCK_BYTES, false);
    let fetch = connect(&pools, kind).await;

    let edits: [fn(&mut ReadySlice); 2] = [
        |ready| ready.checksums = Checksums::Full(Vec::new()),
        |ready| ready.slice.blocks[0].position.end = 2,
    ];
    for edit in edits {
        let mut ready = pools.slice(0);
        edit(&mut ready);
        assert_eq!(fetch(ready).await, Err(DirectError::InvalidSlice));
    }

    let repeated = fetch(pools.slices([0, 0]).remove(0)).await;
    assert_eq!(
        repeated,
        Err(DeviceError::Host(RegionError::Overlap).into())
    );
    assert!(pools.is_untouched(0));
}

macro_rules! on_every_transport {
    ($($test:ident),*) => {
        mod shm { $(on_transport!(Shm, $test);)* }
        mod ucx { $(on_transport!(#[ignore = "needs UCX"] Ucx, $test);)* }
        mod tcp { $(on_transport!(Tcp, $test);)* }
        mod tcp_plaintext { $(on_transport!(TcpPlaintext, $test);)* }
    };
}

macro_rules! on_transport {
    ($(#[$attribute:meta])? $kind:ident, $test:ident) => {
        #[tokio::test]
        $(#[$attribute])?
        async fn $test() {
            super::$test(super::TransportKind::$kind).await;
        }
    };
}

on_every_transport!(
    requested_blocks_arrive_and_no_others,
    corrupt_block_fails_only_its_slice,
    reused_block_is_rejected_despite_its_valid_trailer,
    malformed_slice_writes_nothing
);
