//! Measures the depth and the expanded size of a constraint's elements.

use super::budget::{
    ComplexityError, MAX_DEPTH, MAX_EXPANDED_SIZE, Measures, NestingTracker, Result, ensure,
};

/// The index of a subschema, group or rule.
pub(super) type NodeId = usize;

/// One use of a node by another.
#[derive(Clone, Copy)]
pub(super) struct Edge {
    /// `None` for an element without parts, such as a character.
    pub(super) target: Option<NodeId>,
    pub(super) repeats: u64,
    /// Whether the target is named instead of nested, and so may be recursive.
    pub(super) is_reference: bool,
    /// The levels inside an element that was measured on its own.
    pub(super) inner_depth: usize,
}

impl Edge {
    pub(super) const LEAF: Self = Self {
        target: None,
        repeats: 1,
        is_reference: false,
        inner_depth: 0,
    };

    pub(super) fn nested(target: NodeId) -> Self {
        Self {
            target: Some(target),
            ..Self::LEAF
        }
    }

    pub(super) fn reference(target: NodeId) -> Self {
        Self {
            is_reference: true,
            ..Self::nested(target)
        }
    }
}

#[derive(Clone, Copy, Default)]
struct Extent {
    size: u64,
    depth: usize,
    /// Whether the search is still inside this node.
    is_open: bool,
    /// The level and index of the outermost open node that it leads to. Only a node on a cycle has one.
    cycle_start: Option<(usize, NodeId)>,
}

/// The edges of each node.
#[derive(Default)]
pub(super) struct Graph(Vec<Vec<Edge>>);

impl Graph {
    pub(super) fn add_node(&mut self) -> NodeId {
        self.0.push(Vec::new());
        self.0.len() - 1
    }

    pub(super) fn edges_mut(&mut self, node: NodeId) -> &mut Vec<Edge> {
        &mut self.0[node]
    }

    /// Checks every node, because compilers also read the unreachable ones.
    pub(super) fn check(&self, nesting: &NestingTracker) -> Result<Measures> {
        let mut extents = vec![None; self.0.len()];
        let mut largest = Measures {
            nesting: nesting.0,
            ..Measures::default()
        };
        for node in 0..self.0.len() {
            let extent = self.measure(node, 0, &mut extents)?;
            largest.depth = largest.depth.max(extent.depth);
            largest.size = largest.size.max(extent.size);
        }
        Ok(largest)
    }

    /// Depth-first search that visits each node once and recurses at most [`MAX_DEPTH`] times.
    fn measure(
        &self,
        node: NodeId,
        level: usize,
        extents: &mut [Option<Extent>],
    ) -> Result<Extent> {
        if let Some(extent) = extents[node] {
            return Ok(extent);
        }
        ensure(level < MAX_DEPTH, ComplexityError::Depth)?;

        // Only a cycle reads this entry before it is replaced.
        extents[node] = Some(Extent {
            is_open: true,
            cycle_start: Some((level, node)),
            ..Extent::default()
        });

        let mut extent = Extent::default();
        for edge in &self.0[node] {
            let part = match edge.target {
                Some(target) => self.measure(target, level + 1, extents)?,
                None => Extent::default(),
            };
            // No compiler can inline a recursive rule.
            let is_inlined = !(edge.is_reference && part.cycle_start.is_some());
            let size = if is_inlined { part.size.max(1) } else { 1 };
            extent.size = extent
                .size
                .saturating_add(size.saturating_mul(edge.repeats));
            extent.depth = extent.depth.max(part.depth + edge.inner_depth + 1);

            // A cycle that has closed below this node does not include it.
            let is_open = |(_, start): &(_, NodeId)| extents[*start].is_some_and(|it| it.is_open);
            let starts = [extent.cycle_start, part.cycle_start.filter(is_open)];
            extent.cycle_start = starts.into_iter().flatten().min();
        }

        ensure(extent.depth <= MAX_DEPTH, ComplexityError::Depth)?;
        ensure(extent.size <= MAX_EXPANDED_SIZE, ComplexityError::Size)?;
        extents[node] = Some(extent);
        Ok(extent)
    }
}
