//! CUDA IPC: a child process maps its parent's GPU memory and copies pages from it.

use std::process::Command;

use starling_cuda::{BufferRef, DeviceMemory, Gpu, PeerMemory, Span, Stream};

use crate::workload::{
    BenchResult, GPU_TIMEOUT, check, gather_spans, median_time, pattern, report_bandwidth,
    wait_for_fence,
};

const PAGE_BYTES: u64 = 16 << 10;
const POOL_PAGES: u64 = 16_384;

/// Exports GPU memory and runs the child process.
pub(crate) fn run_parent(gpu: &Gpu) -> BenchResult<()> {
    let bytes = pattern((PAGE_BYTES * POOL_PAGES) as usize, 4);
    let memory = DeviceMemory::new(gpu, bytes.len())?;
    memory.write(0, &bytes)?;
    let ipc_handle = memory.export_ipc()?;
    let self_import = PeerMemory::open(gpu, &ipc_handle);
    check(
        "a process cannot open its own IPC handle",
        self_import.is_err(),
    )?;
    let executable = std::env::current_exe()?;
    let output = Command::new(executable)
        .args(["peer", &ipc_handle.to_string(), "2000"])
        .output()?;
    print!(
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
    check(
        "child process copied pages over CUDA IPC",
        output.status.success(),
    )
}

/// Imports the parent's memory, then times and verifies copies from it.
pub(crate) fn run_child(ipc_handle: &str, pages: &str) -> BenchResult<()> {
    let gpu = Gpu::open(0)?;
    let pages: u64 = pages.parse()?;
    let remote = PeerMemory::open(&gpu, &ipc_handle.parse()?)?;
    let stream = Stream::new(&gpu)?;
    let local = DeviceMemory::new(&gpu, (pages * PAGE_BYTES) as usize)?;
    let spans = gather_spans(pages, PAGE_BYTES, POOL_PAGES);
    let elapsed = median_time(|| {
        wait_for_fence(&stream.copy(BufferRef::Peer(&remote), BufferRef::Device(&local), &spans)?)
    })?;
    report_bandwidth(
        &format!("CUDA IPC, {pages} pages of 16 KiB, kernel"),
        pages * PAGE_BYTES,
        elapsed,
    );
    let full_span = Span {
        from: 0,
        to: 0,
        len: pages * PAGE_BYTES,
    };
    let other = DeviceMemory::new(&gpu, (pages * PAGE_BYTES) as usize)?;
    let elapsed = median_time(|| {
        wait_for_fence(&stream.copy_contiguous(
            BufferRef::Peer(&remote),
            BufferRef::Device(&other),
            full_span,
        )?)
    })?;
    report_bandwidth(
        "the same bytes in one plain copy",
        pages * PAGE_BYTES,
        elapsed,
    );
    let local_spans: Vec<Span> = spans
        .iter()
        .map(|span| Span {
            from: span.to,
            ..*span
        })
        .collect();
    let remote_checksums = stream
        .checksums(BufferRef::Peer(&remote), &spans)?
        .wait(GPU_TIMEOUT)?
        .ok_or("checksums timed out")?;
    let local_checksums = stream
        .checksums(BufferRef::Device(&local), &local_spans)?
        .wait(GPU_TIMEOUT)?
        .ok_or("checksums timed out")?;
    check(
        "copied pages match the source",
        remote_checksums == local_checksums,
    )
}
