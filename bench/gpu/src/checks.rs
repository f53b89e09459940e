//! Correctness checks for GPU copies: data integrity, checksums, bounds and buffer lifetimes.

use starling_cuda::{BufferRef, CudaError, DeviceMemory, Gpu, Span, StagingPool, Stream};
use starling_kv_transport::page_checksum;

use crate::workload::{
    BenchResult, GPU_TIMEOUT, check, gather_spans, pattern, reverse_spans, wait_for_fence,
};

const PAGE_BYTES: u64 = 16 << 10;
const POOL_PAGES: u64 = 4096;
const PAGES: u64 = 2000;

pub(crate) fn run(gpu: &Gpu) -> BenchResult<()> {
    let stream = Stream::new(gpu)?;
    check_checksums(gpu, &stream)?;
    check_round_trip(gpu, &stream)?;
    check_invalid_arguments(gpu, &stream)?;
    check_early_drop(gpu)
}

fn check_checksums(gpu: &Gpu, stream: &Stream) -> BenchResult<()> {
    let bytes = pattern(4 << 20, 1);
    let memory = DeviceMemory::new(gpu, bytes.len())?;
    memory.write(0, &bytes)?;
    let sizes = [
        256,
        272,
        1008,
        1024,
        1040,
        4096,
        16_384,
        16_400,
        65_600,
        1 << 20,
    ];
    let offsets = sizes.iter().scan(0, |offset, len| {
        Some(std::mem::replace(offset, *offset + len))
    });
    let spans: Vec<Span> = offsets
        .zip(sizes)
        .map(|(from, len)| Span { from, to: 0, len })
        .collect();
    let on_host: Vec<u64> = spans
        .iter()
        .map(|span| page_checksum(&bytes[span.from as usize..(span.from + span.len) as usize]))
        .collect();
    let on_gpu = stream
        .checksums(BufferRef::Device(&memory), &spans)?
        .wait(GPU_TIMEOUT)?
        .ok_or("checksums timed out")?;
    check(
        "GPU and host checksums match for ten page sizes",
        on_gpu == on_host,
    )
}

fn check_round_trip(gpu: &Gpu, stream: &Stream) -> BenchResult<()> {
    let bytes = pattern((PAGE_BYTES * POOL_PAGES) as usize, 2);
    let memory = DeviceMemory::new(gpu, bytes.len())?;
    let other = DeviceMemory::new(gpu, bytes.len())?;
    memory.write(0, &bytes)?;
    let staging = StagingPool::new(gpu, (PAGE_BYTES * PAGES) as usize)?;
    let lease = staging.allocate((PAGE_BYTES * PAGES) as usize)?;
    let spans = gather_spans(PAGES, PAGE_BYTES, POOL_PAGES);
    wait_for_fence(&stream.copy(
        BufferRef::Device(&memory),
        BufferRef::Staged(&lease),
        &spans,
    )?)?;
    let mut gathered = vec![0; (PAGE_BYTES * PAGES) as usize];
    staging
        .region()
        .read(lease.offset(), &mut gathered)
        .ok_or("staging buffer is out of bounds")?;
    let page = |offset: u64| offset as usize..(offset + PAGE_BYTES) as usize;
    let correct = spans
        .iter()
        .all(|span| gathered[page(span.to)] == bytes[page(span.from)]);
    check(
        "2,000 scattered pages of 16 KiB are gathered into staging",
        correct,
    )?;
    wait_for_fence(&stream.copy(
        BufferRef::Staged(&lease),
        BufferRef::Device(&other),
        &reverse_spans(&spans),
    )?)?;
    let mut scattered = vec![0; bytes.len()];
    other.read(0, &mut scattered)?;
    let copied: std::collections::HashSet<u64> = spans.iter().map(|span| span.from).collect();
    let offsets = (0..POOL_PAGES).map(|page_index| page_index * PAGE_BYTES);
    let correct = offsets.clone().all(|offset| {
        let expected = if copied.contains(&offset) {
            &bytes[page(offset)]
        } else {
            &[0; PAGE_BYTES as usize][..]
        };
        scattered[page(offset)] == *expected
    });
    check(
        "scatter restores the pages and leaves all others untouched",
        correct,
    )
}

fn check_invalid_arguments(gpu: &Gpu, stream: &Stream) -> BenchResult<()> {
    let memory = DeviceMemory::new(gpu, 4096)?;
    let other = DeviceMemory::new(gpu, 4096)?;
    let copy = |from, to, len| {
        stream
            .copy(
                BufferRef::Device(&memory),
                BufferRef::Device(&other),
                &[Span { from, to, len }],
            )
            .err()
    };
    let out_of_bounds_errors = [
        copy(4096, 0, 16),
        copy(0, 4080, 32),
        copy(u64::MAX - 15, 0, 32),
    ];
    check(
        "out-of-bounds pages are rejected",
        out_of_bounds_errors == [0; 3].map(|page| Some(CudaError::OutOfBounds { page })),
    )?;
    check(
        "misaligned pages are rejected",
        copy(8, 0, 16) == Some(CudaError::Misaligned { page: 0 }),
    )?;
    let open_result = Gpu::open(4096);
    check(
        "opening a nonexistent GPU fails",
        matches!(open_result, Err(CudaError::Unavailable(_))),
    )
}

/// Checks that a copy keeps its buffers alive after its fence and handles are dropped.
fn check_early_drop(gpu: &Gpu) -> BenchResult<()> {
    let target = DeviceMemory::new(gpu, 64 << 20)?;
    let stream = Stream::new(gpu)?;
    for round in 0..16 {
        let source = DeviceMemory::new(gpu, 64 << 20)?;
        source.write(0, &pattern(1 << 20, round))?;
        drop(stream.copy(
            BufferRef::Device(&source),
            BufferRef::Device(&target),
            &[Span {
                from: 0,
                to: 0,
                len: 64 << 20,
            }],
        )?);
    }
    drop(stream);
    let mut read = vec![0; 1 << 20];
    target.read(0, &mut read)?;
    check(
        "dropped buffers stay alive until the copy completes",
        read == pattern(1 << 20, 15),
    )
}
