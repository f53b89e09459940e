//! Compares the bandwidth of the paged copy kernel with contiguous driver copies, and measures how
//! quickly a fence (a copy's completion future) wakes its task.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread;
use std::thread::Thread;
use std::time::Instant;

use starling_cuda::{BufferRef, DeviceMemory, Gpu, Span, StagingPool, Stream};

use crate::workload::{
    BenchResult, GPU_TIMEOUT, check, gather_spans, median_time, report_bandwidth, reverse_spans,
    wait_for_fence,
};

const TOTAL_BYTES: u64 = 64 << 20;

pub(crate) fn run(gpu: &Gpu) -> BenchResult<()> {
    let stream = Stream::new(gpu)?;
    let memory = DeviceMemory::new(gpu, 256 << 20)?;
    let other = DeviceMemory::new(gpu, 256 << 20)?;
    let staging = StagingPool::new(gpu, TOTAL_BYTES as usize)?;
    let lease = staging.allocate(TOTAL_BYTES as usize)?;
    let device = BufferRef::Device(&memory);
    let target = BufferRef::Device(&other);
    let host = BufferRef::Staged(&lease);
    let full_span = Span {
        from: 0,
        to: 0,
        len: TOTAL_BYTES,
    };
    for (label, from, to) in [
        ("host to GPU", host, device),
        ("GPU to host", device, host),
        ("GPU to GPU", device, target),
    ] {
        let baseline =
            median_time(|| wait_for_fence(&stream.copy_contiguous(from, to, full_span)?))?;
        let baseline = report_bandwidth(
            &format!("{label}, 64 MiB, plain copy"),
            TOTAL_BYTES,
            baseline,
        );
        for (pages, bytes) in [
            (2000, 16 << 10),
            (1000, 64 << 10),
            (64, 1 << 20),
            (1, 64 << 20),
        ] {
            let spans = gather_spans(pages, bytes, (256 << 20) / bytes);
            // Only the GPU side is scattered. Pages in the host staging buffer are contiguous.
            let spans = if matches!(from, BufferRef::Staged(_)) {
                reverse_spans(&spans)
            } else {
                spans
            };
            let elapsed = median_time(|| wait_for_fence(&stream.copy(from, to, &spans)?))?;
            let kernel = report_bandwidth(
                &format!("{label}, {pages} pages of {} KiB, kernel", bytes >> 10),
                pages * bytes,
                elapsed,
            );
            println!("{:<64} {:>12.2} of the plain copy", "", kernel / baseline);
        }
    }
    let spans = gather_spans(4000, 16 << 10, (256 << 20) >> 14);
    let elapsed = median_time(|| {
        stream
            .checksums(device, &spans)?
            .wait(GPU_TIMEOUT)?
            .map(drop)
            .ok_or_else(|| "checksums timed out".into())
    })?;
    report_bandwidth("checksums of 4,000 pages of 16 KiB", 4000 << 14, elapsed);
    measure_fence_latency(&stream, device, target)
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Measures the time from submitting a 16-byte copy to waking the awaiting task.
fn measure_fence_latency(
    stream: &Stream,
    from: BufferRef<'_>,
    to: BufferRef<'_>,
) -> BenchResult<()> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let elapsed = median_time(|| {
        let mut fence = pin!(stream.copy(
            from,
            to,
            &[Span {
                from: 0,
                to: 0,
                len: 16
            }]
        )?);
        let deadline = Instant::now() + GPU_TIMEOUT;
        while fence
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
        {
            if Instant::now() > deadline {
                return Err("the fence did not wake its task".into());
            }
            thread::park_timeout(GPU_TIMEOUT);
        }
        Ok(())
    })?;
    println!(
        "{:<64} {:>9.3} ms",
        "submit-to-wakeup latency, 16 bytes",
        elapsed.as_secs_f64() * 1e3
    );
    check(
        "a fence wakes the task that awaits it",
        elapsed < GPU_TIMEOUT / 2,
    )
}
