//! Block layout in device memory, with gather and scatter spans.
//!
//! Block IDs are allocated by [`starling_kv::pool::BlockPool`].

use starling_kv::pool::BlockId;

use crate::copy_spans::Span;
use crate::error::CudaError;
use crate::gpu::Gpu;
use crate::memory::DeviceMemory;

/// Fixed-size blocks in one device allocation. Block `n` starts at `n * block_bytes` and stores its
/// layers contiguously, so offloading a block takes a single contiguous copy.
#[derive(Debug, Clone)]
pub struct DevicePool {
    memory: DeviceMemory,
    block_bytes: u64,
}

impl DevicePool {
    /// Allocates `blocks` blocks (at least 1). `block_bytes` must be a nonzero multiple of 16.
    pub fn new(gpu: &Gpu, blocks: u32, block_bytes: u64) -> Result<Self, CudaError> {
        if block_bytes == 0 || !block_bytes.is_multiple_of(crate::PAGE_ALIGN) {
            return Err(CudaError::Misaligned { page: 0 });
        }
        let len = block_bytes
            .checked_mul(u64::from(blocks.max(1)))
            .and_then(|len| usize::try_from(len).ok());
        let len = len.ok_or(CudaError::OutOfBounds { page: 0 })?;
        Ok(Self {
            memory: DeviceMemory::new(gpu, len)?,
            block_bytes,
        })
    }

    /// The backing allocation.
    pub fn memory(&self) -> &DeviceMemory {
        &self.memory
    }

    /// Size of one block in bytes.
    pub fn block_bytes(&self) -> u64 {
        self.block_bytes
    }

    /// Returns spans that copy the given blocks, in order, into a contiguous buffer.
    pub fn gather(&self, block_ids: &[BlockId]) -> Vec<Span> {
        spans(self.block_bytes, block_ids, |pool_offset, buffer_offset| {
            Span {
                from: pool_offset,
                to: buffer_offset,
                len: self.block_bytes,
            }
        })
    }

    /// Returns spans that copy a contiguous buffer into the given blocks, in order.
    pub fn scatter(&self, block_ids: &[BlockId]) -> Vec<Span> {
        spans(self.block_bytes, block_ids, |pool_offset, buffer_offset| {
            Span {
                from: buffer_offset,
                to: pool_offset,
                len: self.block_bytes,
            }
        })
    }
}

fn spans(
    block_bytes: u64,
    block_ids: &[BlockId],
    make_span: impl Fn(u64, u64) -> Span,
) -> Vec<Span> {
    block_ids
        .iter()
        .zip(0_u64..)
        .map(|(block_id, index)| {
            make_span(u64::from(block_id.0) * block_bytes, index * block_bytes)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scatter_inverts_gather() {
        let blocks = [BlockId(7), BlockId(0), BlockId(3)];
        let gather = spans(64, &blocks, |pool_offset, buffer_offset| Span {
            from: pool_offset,
            to: buffer_offset,
            len: 64,
        });
        let scatter = spans(64, &blocks, |pool_offset, buffer_offset| Span {
            from: buffer_offset,
            to: pool_offset,
            len: 64,
        });
        assert_eq!(
            gather[0],
            Span {
                from: 448,
                to: 0,
                len: 64
            }
        );
        assert_eq!(
            gather[2],
            Span {
                from: 192,
                to: 128,
                len: 64
            }
        );
        assert!(
            gather
                .iter()
                .zip(&scatter)
                .all(|(gather, scatter)| (gather.from, gather.to) == (scatter.to, scatter.from))
        );
    }
}
