//! Compares plans with a model that addresses each head of each layer by itself.

use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

const NUM_BLOCKS: u32 = 600;

#[derive(Debug, Clone, Copy)]
struct Shape {
    num_layers: u64,
    num_heads: u64,
    /// Bytes of one head in one block.
    head_bytes: u64,
}

const LLAMA_70B: Shape = Shape {
    num_layers: 80,
    num_heads: 8,
    head_bytes: 16 * 512,
};
const DEEPSEEK_V3: Shape = Shape {
    num_layers: 61,
    num_heads: 1,
    head_bytes: 64 * 1_152,
};

#[derive(Debug, Clone, Copy)]
struct Engine {
    shape: Shape,
    num_ranks: u64,
    is_block_major: bool,
}

impl Engine {
    fn heads_per_rank(self) -> u64 {
        (self.shape.num_heads / self.num_ranks).max(1)
    }

    fn ranks(self, head: u64) -> Vec<usize> {
        let num_replicas = (self.num_ranks / self.shape.num_heads).max(1);
        let first = head / self.heads_per_rank() * num_replicas;
        (first..first + num_replicas)
            .map(|rank| rank as usize)
            .collect()
    }

    fn offset(self, block: u32, layer: u64, head: u64) -> u64 {
        let page = if self.is_block_major {
            u64::from(block) * self.shape.num_layers + layer
        } else {
            layer * u64::from(NUM_BLOCKS) + u64::from(block)
        };
        (page * self.heads_per_rank() + head % self.heads_per_rank()) * self.shape.head_bytes
    }

    fn layout(self) -> CacheLayout {
        let mut segments = Vec::new();
        for layer in 0..self.shape.num_layers {
            for head in (0..self.shape.num_heads).step_by(self.heads_per_rank() as usize) {
                segments.push(Segment {
                    ranks: self.ranks(head),
                    table: 0,
                    offset: self.offset(0, layer, head),
                    stride: self.offset(1, 0, 0),
                    size: (self.heads_per_rank() * self.shape.head_bytes) as u32,
                });
            }
        }
        CacheLayout {
            num_blocks: NUM_BLOCKS,
            groups: vec![segments],
        }
    }
}

fn blocks(count: u32) -> Vec<EngineBlock> {
    let block = |id: u32| EngineBlock {
        position: BlockPosition {
            group: 0,
            end: id as usize,
        },
        ids: vec![id],
    };
    (0..count).map(block).collect()
}

fn plan(shape: Shape, num_ranks: u64, is_block_major: bool) -> Plan {
    let engine = Engine {
        shape,
        num_ranks,
        is_block_major,
    };
    Plan::new(&engine.layout(), &engine.layout()).unwrap()
}

#[test]
fn block_major_pages_merge_into_one_copy_per_rank() {
    for (is_block_major, num_copies) in [(true, 2_048), (false, 163_840)] {
        let plan = plan(LLAMA_70B, 4, is_block_major);
        let slices = plan.slices(&blocks(512), 0);

        let count = |slice| plan.source_extents(slice).unwrap().len();
        assert_eq!(slices.iter().map(count).sum::<usize>(), num_copies);
        let ranks = slices.iter().map(|slice| plan.pair(slice).unwrap().source);
        assert!(ranks.eq((0..4).cycle().take(172)));
    }
}

#[test]
fn replicated_bytes_are_sent_once_by_all_ranks_in_turn() {
    let plan = plan(DEEPSEEK_V3, 8, false);

    let mut bytes_by_rank = [0; 8];
    for slice in plan.slices(&blocks(128), 5) {
        bytes_by_rank[plan.pair(&slice).unwrap().source] += plan.num_bytes(&slice).unwrap();
    }
    assert_eq!(bytes_by_rank.iter().sum::<u32>(), 8_192 * 61 * 1_152);
    assert!(bytes_by_rank.iter().all(|bytes| *bytes > 60_000_000));
}

#[test]
fn layouts_of_different_sizes_are_refused() {
    let [llama, deepseek] = [LLAMA_70B, DEEPSEEK_V3].map(|shape| Engine {
        shape,
        num_ranks: 1,
        is_block_major: false,
    });
    let error = Plan::new(&llama.layout(), &deepseek.layout()).unwrap_err();
    assert_eq!(error, DirectError::LayoutMismatch);
}

#[test]
fn slice_with_an_unknown_block_or_lane_is_refused() {
    let plan = plan(LLAMA_70B, 4, false);
    let valid = plan.slices(&blocks(1), 0).remove(0);
    assert!(plan.target_extents(&valid, |_| None).is_err());

    let edits: [fn(&mut Slice); 4] = [
        |slice| slice.lane = 4,
        |slice| slice.blocks[0].ids = vec![NUM_BLOCKS],
        |slice| slice.blocks[0].position.group = 1,
        |slice| slice.blocks = blocks(13),
    ];
    for edit in edits {
        let mut slice = valid.clone();
        edit(&mut slice);
        assert_eq!(plan.source_extents(&slice), Err(DirectError::InvalidSlice));
    }
}

proptest! {
    #[test]
    fn every_head_reaches_every_rank_that_holds_it(
        num_layers in 1..5u64,
        log_heads in 0..4u32,
        // The larger heads make a block exceed a slice.
        head_bytes in prop::sample::select(vec![24, 4 << 20]),
        log_ranks in [0..4u32, 0..4u32],
        is_block_major: [bool; 2],
        first_turn in 0..9usize,
    ) {
        let shape = Shape { num_layers, num_heads: 1 << log_heads, head_bytes };
        let [from, to] = [0, 1].map(|side| Engine {
            shape,
            num_ranks: 1 << log_ranks[side],
            is_block_major: is_block_major[side],
        });
        let plan = Plan::new(&from.layout(), &to.layout()).unwrap();
        let target_ids = [[7], [3], [4]];

        // Where each head-sized unit of the receiver's memory was copied from.
        let mut origins = HashMap::new();
        for slice in plan.slices(&blocks(3), first_turn) {
            let pair = plan.pair(&slice).unwrap();
            prop_assert!(plan.pairs().contains(&pair) && plan.num_bytes(&slice).is_ok());

            let sources = plan.source_extents(&slice).unwrap();
            let targets = plan.target_extents(&slice, |block| Some(&target_ids[block.end])).unwrap();
            for (source, target) in sources.iter().zip(targets) {
                for unit in (0..u64::from(source.len)).step_by(head_bytes as usize) {
                    for rank in plan.replicas(&slice).unwrap() {
                        let origin = (pair.source, source.offset + unit);
                        prop_assert_eq!(origins.insert((*rank, target.offset + unit), origin), None);
                    }
                }
            }
        }

        for (block, [id]) in (0..).zip(target_ids) {
            for (layer, head) in (0..num_layers).flat_map(|layer| (0..shape.num_heads).map(move |head| (layer, head))) {
                for rank in to.ranks(head) {
                    let (source, offset) = origins.remove(&(rank, to.offset(id, layer, head))).unwrap();
                    prop_assert!(from.ranks(head).contains(&source));
                    prop_assert_eq!(offset, from.offset(block, layer, head));
                }
            }
        }
        prop_assert!(origins.is_empty());
    }
}
