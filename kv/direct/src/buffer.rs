//! The layout of the buffer that a node allocates on each device:
//! `[send slots][receive slot][probe pattern][probe destination]`.

use starling_kv_transport::Extent;

/// The largest slice. It takes 0.3 ms at 400 Gb/s, which hides the cost of its messages.
pub(crate) const SLOT_BYTES: u32 = 16 << 20;

/// How many slices a rank can have packed for its peers to read.
pub const NUM_SEND_SLOTS: usize = 4;

pub(crate) const PROBE_BYTES: u32 = 8 << 20;

pub(crate) const RECEIVE_OFFSET: u64 = NUM_SEND_SLOTS as u64 * SLOT_BYTES as u64;

pub(crate) const PROBE_PATTERN: Extent = Extent {
    offset: RECEIVE_OFFSET + SLOT_BYTES as u64,
    len: PROBE_BYTES,
};

pub(crate) const PROBE_DESTINATION: Extent = Extent {
    offset: PROBE_PATTERN.offset + PROBE_BYTES as u64,
    len: PROBE_BYTES,
};

pub(crate) const BUFFER_BYTES: u64 = PROBE_DESTINATION.offset + PROBE_BYTES as u64;

pub(crate) fn send_offset(slot: usize) -> Option<u64> {
    (slot < NUM_SEND_SLOTS).then(|| slot as u64 * u64::from(SLOT_BYTES))
}

/// Lays out `extents` back to back from `start`.
pub(crate) fn pack(extents: &[Extent], start: u64) -> impl Iterator<Item = Extent> {
    extents.iter().scan(start, |next, &Extent { len, .. }| {
        let offset = std::mem::replace(next, *next + u64::from(len));
        Some(Extent { offset, len })
    })
}
