//! Parallel multiplication of repacked weights by quantized activations.
//!
//! Each task multiplies a range of panels (16 weight rows each) by a tile of columns (one per
//! token). Results do not depend on task size or thread assignment.

use parking_lot::Mutex;
use starling_engine::EngineError;

use crate::kernels::{Kernels, QuantizedActivations};
use crate::repack::{PANEL_ROWS, PackedMatrix, WeightArena};
use crate::thread_pool::PoolGuard;

/// The fused MLP matrix alternates two panels of the gate projection with two of the up projection.
/// One task multiplies the whole group by the activations.
pub(crate) const GATE_UP_PANELS: usize = 4;
/// Maximum columns per task, chosen so that one panel's accumulators stay in the L1 cache.
const TILE_COLUMNS: usize = 64;
/// Several tasks per thread balance the load.
const MIN_TASKS_PER_THREAD: usize = 4;
/// Maximum task size in weight bytes times columns. Such a task takes about 5 to 10 µs. That is
/// short enough for threads to finish together, and long enough to amortize dispatch. A task always
/// gets at least one group of panels.
const MAX_TASK_BYTES: usize = 128 << 10;

/// Per-thread accumulators.
#[derive(Debug)]
pub(crate) struct MatmulScratch(Vec<Mutex<Vec<f32>>>);

impl MatmulScratch {
    pub(crate) fn new(num_threads: usize) -> Self {
        let accumulator = |_| Mutex::new(vec![0.0; GATE_UP_PANELS * TILE_COLUMNS * PANEL_ROWS]);
        Self((0..num_threads).map(accumulator).collect())
    }
}

/// Lets several threads write disjoint ranges of a row-major f32 matrix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowWriter {
    base: *mut f32,
    len: usize,
    stride: usize,
}

// SAFETY: the pointer is dereferenced only by `slice_mut`, which requires disjoint access.
unsafe impl Send for RowWriter {}
// SAFETY: as above.
unsafe impl Sync for RowWriter {}

impl RowWriter {
    /// Rows of `stride` values each.
    pub(crate) fn new(values: &mut [f32], stride: usize) -> Self {
        Self {
            base: values.as_mut_ptr(),
            len: values.len(),
            stride,
        }
    }

    /// Returns elements `start..start + len` of `row`.
    ///
    /// # Safety
    /// The buffer outlives the returned slice, and nothing else accesses this range meanwhile.
    #[allow(clippy::mut_from_ref)]
    pub(crate) unsafe fn slice_mut<'a>(
        &self,
        row: usize,
        start: usize,
        len: usize,
    ) -> &'a mut [f32] {
        let offset = row * self.stride + start;
        assert!(
            start + len <= self.stride && offset + len <= self.len,
            "row slice out of bounds"
        );
        // SAFETY: the assertion checks the bounds, and the caller guarantees exclusive access.
        unsafe { std::slice::from_raw_parts_mut(self.base.add(offset), len) }
    }
}

/// `matrix · columns`.
pub(crate) struct Matmul<'a> {
    pub(crate) kernels: &'a Kernels,
    pub(crate) arena: &'a WeightArena,
    pub(crate) matrix: &'a PackedMatrix,
    pub(crate) columns: &'a QuantizedActivations,
    pub(crate) scratch: &'a MatmulScratch,
}

impl Matmul<'_> {
    /// Multiplies in groups of `group_size` panels. Calls `sink(first_panel, first_column, sums)`
    /// once per group and tile, on any thread. `sums` has the shape `[panel][column][row]`.
    pub(crate) fn run(
        &self,
        pool: &mut PoolGuard<'_>,
        group_size: usize,
        sink: &(impl Fn(usize, usize, &[f32]) + Sync),
    ) -> Result<(), EngineError> {
        let panels = &self.matrix.panels;
        let count = self.columns.num_columns;
        let tiles = count.div_ceil(TILE_COLUMNS);
        let num_groups = panels.len() / group_size;

        let tasks_per_tile = (pool.num_threads() * MIN_TASKS_PER_THREAD).div_ceil(tiles.max(1));
        let group_bytes = panels
            .first()
            .map_or(0, |panel| self.arena.panel(*panel).len())
            * group_size;
        let max_groups = MAX_TASK_BYTES / (group_bytes * TILE_COLUMNS.min(count)).max(1);
        let groups_per_task = num_groups.div_ceil(tasks_per_tile).min(max_groups).max(1);

        let task = |worker: usize, task: usize| {
            let first = task % tiles * TILE_COLUMNS;
            let columns = TILE_COLUMNS.min(count - first);
            let mut sums = self.scratch.0[worker].lock();
            let sums = &mut sums[..group_size * columns * PANEL_ROWS];
            let start = task / tiles * groups_per_task;

            for index in start..(start + groups_per_task).min(num_groups) {
                let group_panels = &panels[index * group_size..(index + 1) * group_size];
                let panel_sums = sums.chunks_exact_mut(columns * PANEL_ROWS);
                for (panel, sums) in group_panels.iter().zip(panel_sums) {
                    self.kernels
                        .matmul_panel(self.arena.panel(*panel), self.columns, first, sums);
                }
                sink(index * group_size, first, sums);
            }
        };

        pool.run(num_groups.div_ceil(groups_per_task) * tiles, &task)
            .map_err(|error| EngineError::Step(error.to_string()))
    }
}
