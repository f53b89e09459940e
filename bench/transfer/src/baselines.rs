//! Baselines without checksums: memcpy between shared and between private mappings, and raw
//! loopback TCP.

use std::io::{IoSlice, IoSliceMut, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::ptr;
use std::time::{Duration, Instant};

use starling_kv_transport::Region;

use crate::error::BoxError;
use crate::peer::{read_reply, spawn};
use crate::workloads::{PageSampler, REGION_BYTES, WORKLOADS, Workload, format_result};

const MAX_IOVECS: usize = 512;

/// Prints one line per baseline and workload.
#[allow(clippy::print_stdout, reason = "benchmarks print their results")]
pub(crate) fn measure() -> Result<(), BoxError> {
    let shared = (
        prefault(Region::shared("a", REGION_BYTES)?)?,
        prefault(Region::shared("b", REGION_BYTES)?)?,
    );
    for workload in WORKLOADS {
        println!(
            "{}",
            format_result(
                "memcpy",
                "copy",
                workload,
                &measure_memcpy(&shared, workload)?
            )
        );
    }
    drop(shared);

    let private = (
        prefault(Region::private(REGION_BYTES)?)?,
        prefault(Region::private(REGION_BYTES)?)?,
    );
    for workload in WORKLOADS {
        println!(
            "{}",
            format_result(
                "memcpy, private memory",
                "copy",
                workload,
                &measure_memcpy(&private, workload)?
            )
        );
    }
    drop(private);

    let mut child = spawn("serve-bare")?;
    let address = read_reply(&mut child)?;
    let outcome = WORKLOADS.into_iter().try_for_each(|workload| {
        println!(
            "{}",
            format_result(
                "raw tcp",
                "pull",
                workload,
                &measure_tcp_pulls(address.trim(), workload)?
            )
        );
        Ok(())
    });

    child.kill()?;
    child.wait()?;
    outcome
}

fn prefault(region: Region) -> Result<Region, BoxError> {
    region.populate()?;
    region
        .write(0, &vec![7; REGION_BYTES])
        .ok_or("region is too small")?;
    Ok(region)
}

fn page_ptr(region: &Region, offset: usize, bytes: usize) -> Result<*mut u8, BoxError> {
    Ok(region
        .ptr_at(offset as u64, bytes as u64)
        .ok_or("page is out of bounds")?)
}

fn measure_memcpy(
    (from, to): &(Region, Region),
    workload: Workload,
) -> Result<Vec<Duration>, BoxError> {
    let mut sampler = PageSampler::new(5);
    let mut durations = Vec::with_capacity(workload.repeats);
    for _ in 0..workload.repeats {
        let pages = sampler.sample_pages(workload);
        let start = Instant::now();
        for (local, remote) in pages {
            let to = page_ptr(to, local, workload.page_bytes)?;
            let from = page_ptr(from, remote, workload.page_bytes)?;
            // SAFETY: both ranges are bounds-checked, and the mappings are disjoint and not
            // accessed concurrently.
            unsafe { ptr::copy_nonoverlapping(from, to, workload.page_bytes) };
        }
        durations.push(start.elapsed());
    }
    Ok(durations)
}

fn measure_tcp_pulls(address: &str, workload: Workload) -> Result<Vec<Duration>, BoxError> {
    let memory = prefault(Region::shared("here", REGION_BYTES)?)?;
    let mut socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;

    let mut sampler = PageSampler::new(5);
    let mut durations = Vec::with_capacity(workload.repeats);
    for _ in 0..=workload.repeats {
        let pages = sampler.sample_pages(workload);

        let start = Instant::now();
        let mut request = Vec::with_capacity(16 + pages.len() * 8);
        request.extend_from_slice(&(pages.len() as u64).to_le_bytes());
        request.extend_from_slice(&(workload.page_bytes as u64).to_le_bytes());
        pages
            .iter()
            .for_each(|(_, remote)| request.extend_from_slice(&(*remote as u64).to_le_bytes()));
        socket.write_all(&request)?;

        for chunk in pages.chunks(MAX_IOVECS) {
            let mut slices = Vec::with_capacity(chunk.len());
            for (local, _) in chunk {
                let start = page_ptr(&memory, *local, workload.page_bytes)?;
                // SAFETY: the range is bounds-checked, and the pages of one transfer are disjoint.
                slices.push(IoSliceMut::new(unsafe {
                    std::slice::from_raw_parts_mut(start, workload.page_bytes)
                }));
            }

            let mut remaining = &mut slices[..];
            while !remaining.is_empty() {
                let received = socket.read_vectored(remaining)?;
                if received == 0 {
                    return Err("peer process exited".into());
                }
                IoSliceMut::advance_slices(&mut remaining, received);
            }
        }

        durations.push(start.elapsed());
    }

    durations.remove(0);
    Ok(durations)
}

/// Runs the TCP server in the child process, serving one connection at a time.
#[allow(
    clippy::print_stdout,
    reason = "reports the address to the parent process"
)]
pub(crate) fn serve() -> Result<(), BoxError> {
    let memory = prefault(Region::shared("there", REGION_BYTES)?)?;
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    println!("{}", listener.local_addr()?);
    loop {
        let (socket, _) = listener.accept()?;
        socket.set_nodelay(true)?;
        // The client disconnects after each workload, so an error here is expected.
        let _closed = serve_connection(socket, &memory);
    }
}

fn serve_connection(mut socket: TcpStream, memory: &Region) -> Result<(), BoxError> {
    let mut buffer = [0; 8];
    loop {
        socket.read_exact(&mut buffer)?;
        let pages = u64::from_le_bytes(buffer) as usize;
        socket.read_exact(&mut buffer)?;
        let page_bytes = u64::from_le_bytes(buffer) as usize;

        let mut offset_bytes = vec![0; pages * 8];
        socket.read_exact(&mut offset_bytes)?;
        let mut offsets = Vec::with_capacity(pages);
        for bytes in offset_bytes.chunks_exact(8) {
            offsets.push(u64::from_le_bytes(bytes.try_into()?) as usize);
        }

        for chunk in offsets.chunks(MAX_IOVECS) {
            let mut slices = Vec::with_capacity(chunk.len());
            for offset in chunk {
                let start = page_ptr(memory, *offset, page_bytes)?;
                // SAFETY: the range is bounds-checked, and the mapping has no writers.
                slices.push(IoSlice::new(unsafe {
                    std::slice::from_raw_parts(start, page_bytes)
                }));
            }

            let mut remaining = &mut slices[..];
            while !remaining.is_empty() {
                let sent = socket.write_vectored(remaining)?;
                IoSlice::advance_slices(&mut remaining, sent);
            }
        }
    }
}
