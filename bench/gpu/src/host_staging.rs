//! GPU-to-GPU transfer through host staging buffers: gather, transfer, verify, scatter.

use std::time::{Duration, Instant};

use starling_cuda::{BufferRef, DeviceMemory, Gpu, Span, StagingPool, Stream};
use starling_kv_transport::{
    Batch, Checksums, Direction, Fabric, FabricConfig, Grant, GrantToken, HostId, Page,
    TransportKind,
};

use crate::workload::{
    BenchResult, GPU_TIMEOUT, check, gather_spans, median_time, pattern, report_bandwidth,
    reverse_spans, wait_for_fence,
};

const PAGE_BYTES: u64 = 16 << 10;
const PAGES: u64 = 2000;
const BYTES: usize = (PAGE_BYTES * PAGES) as usize;

struct TransferPeer {
    memory: DeviceMemory,
    staging: StagingPool,
    stream: Stream,
    fabric: Fabric,
}

impl TransferPeer {
    fn new(gpu: &Gpu, id: u128) -> BenchResult<Self> {
        let mut config = FabricConfig::new(HostId(id), GrantToken(id.to_le_bytes()));
        config.listen = Some(([127, 0, 0, 1], 0).into());
        let staging = StagingPool::new(gpu, BYTES)?;
        let stream = Stream::new(gpu)?;
        Ok(Self {
            memory: DeviceMemory::new(gpu, 2 * BYTES)?,
            staging,
            stream,
            fabric: Fabric::start(config)?,
        })
    }
}

/// Measures the shared-memory and TCP transports.
pub(crate) fn run(gpu: &Gpu) -> BenchResult<()> {
    for kind in [TransportKind::Shm, TransportKind::Tcp] {
        measure_transport(gpu, kind)?;
    }
    Ok(())
}

fn measure_transport(gpu: &Gpu, kind: TransportKind) -> BenchResult<()> {
    let producer = TransferPeer::new(gpu, 1)?;
    let consumer = TransferPeer::new(gpu, 2)?;
    producer.memory.write(0, &pattern(2 * BYTES, 3))?;
    let region = producer.fabric.register(producer.staging.region())?;
    let peer = producer.fabric.describe(region, 0)?;
    let session = consumer.fabric.connect(&peer, kind)?;
    let send_buffer = producer.staging.allocate(BYTES)?;
    let recv_buffer = consumer.staging.allocate(BYTES)?;
    let token = GrantToken([99; 16]);
    let direction = Direction::Pull;
    let ranges =
        std::iter::once(send_buffer.offset()..send_buffer.offset() + BYTES as u64).collect();
    producer.fabric.grants().issue(Grant {
        token,
        direction,
        region,
        ranges,
        expires: Instant::now() + Duration::from_secs(600),
    })?;
    let spans = gather_spans(PAGES, PAGE_BYTES, 2 * PAGES);
    let page = |span: &Span| Page {
        local: recv_buffer.offset() + span.to,
        remote: send_buffer.offset() + span.to,
        len: PAGE_BYTES as u32,
    };
    let pages: Vec<Page> = spans.iter().map(page).collect();
    let elapsed = median_time(|| {
        let checksums = producer
            .stream
            .checksums(BufferRef::Device(&producer.memory), &spans)?;
        wait_for_fence(&producer.stream.copy(
            BufferRef::Device(&producer.memory),
            BufferRef::Staged(&send_buffer),
            &spans,
        )?)?;
        let checksums = checksums.wait(GPU_TIMEOUT)?.ok_or("checksums timed out")?;
        let batch = Batch::new(
            direction,
            consumer.staging.region(),
            peer.region,
            pages.clone(),
            token,
        );
        session
            .submit(batch.with_checksums(Checksums::Pages(checksums)))
            .wait()?;
        wait_for_fence(&consumer.stream.copy(
            BufferRef::Staged(&recv_buffer),
            BufferRef::Device(&consumer.memory),
            &reverse_spans(&spans),
        )?)
    })?;
    report_bandwidth(
        &format!("GPU to GPU over {kind:?}, 2,000 pages of 16 KiB, verified"),
        BYTES as u64,
        elapsed,
    );
    let checksums = |peer: &TransferPeer| {
        peer.stream
            .checksums(BufferRef::Device(&peer.memory), &spans)?
            .wait(GPU_TIMEOUT)
    };
    check(
        &format!("checksums match after transfer over {kind:?}"),
        checksums(&producer)? == checksums(&consumer)?,
    )
}
