//! Runs an attempt's save and load jobs on host blocks that are never committed, so that no tier,
//! peer or router learns of them.

use starling_engine::backend::BlockId;
use starling_ids::BlockHash;
use starling_kv::offload::BlockLabel;
use starling_kv_connector::{BlockMapping, EnginePart, Job, JobKind};
use starling_kv_direct::{CopyKind, DirectError};
use starling_kv_transport::{DeviceError, HeldBlocks};

use super::plan::{PrefixPart, Run, group_kind};
use super::verdict::CheckError;

const LABEL: BlockLabel = BlockLabel {
    hash: BlockHash(0),
    parent: None,
};

pub(super) struct ScratchBlocks {
    pub(super) parts: Vec<PrefixPart>,
    /// See [`super::plan::count_host_blocks`].
    pub(super) block_ids: Vec<BlockId>,
}

impl ScratchBlocks {
    /// Blocks while it copies. Returns the host blocks that were saved or loaded.
    pub(super) fn run_job(&self, run: Run, job: &Job) -> Result<Vec<BlockId>, CheckError> {
        let groups = &job.connection.copier.groups;
        let blocks = self.map_blocks(job, |group| {
            run == Run::SaveDecoy || run == Run::Control(group_kind(groups, group))
        });

        match job.kind {
            JobKind::Save => save(job, &blocks)?,
            JobKind::Load if blocks.len() < self.parts.len() => return Err(CheckError::NotLoaded),
            JobKind::Load => {
                if run == Run::Restore {
                    // Freed pages may still hold the right bytes, which would hide a dropped copy.
                    self.load(job, &self.map_blocks(job, |_| true))?;
                }
                if run == Run::IndexerControl {
                    let decoy = self.map_blocks(job, |_| true);
                    spoil_indexer(job, &blocks, &decoy).ok_or(CheckError::NoIndexer)?;
                }
                self.load(job, &blocks)?;
                job.mark_loaded();
            }
        }
        Ok(blocks.iter().map(|block| block.host_block).collect())
    }

    /// Pairs the job's parts of the prefix with host blocks. `is_decoy` takes a cache group.
    fn map_blocks(&self, job: &Job, is_decoy: impl Fn(usize) -> bool) -> Vec<BlockMapping> {
        let map_part = |(slot, &PrefixPart { group, index, part }): (usize, _)| {
            let mut entries = job.request.blocks.iter();
            let entry = entries.find(|entry| entry.group == group && entry.index == index)?;
            let first = if is_decoy(group) { self.parts.len() } else { 0 };

            Some(BlockMapping {
                label: LABEL,
                host_block: self.block_ids[first + slot],
                engine: EnginePart {
                    group,
                    part,
                    ids: entry.ids.clone(),
                },
            })
        };
        self.parts.iter().enumerate().filter_map(map_part).collect()
    }

    /// Loads `blocks` and reads them back, which finds copy faults too small to show in logprobs.
    fn load(&self, job: &Job, blocks: &[BlockMapping]) -> Result<(), CheckError> {
        copy(job, CopyKind::Load, blocks)?;

        let host = &job.connection.copier.host;
        let checksum = |id| host.region.checksum(host.offset(id), host.block_bytes);
        let host_block = self.block_ids[2 * self.parts.len()];
        for block in blocks {
            save(
                job,
                &[BlockMapping {
                    host_block,
                    ..block.clone()
                }],
            )?;
            if checksum(host_block) != checksum(block.host_block) {
                return Err(CheckError::ReadBack);
            }
        }
        Ok(())
    }
}

/// Overwrites the indexer's pages in the host copy of the prefix, which no later run loads.
fn spoil_indexer(job: &Job, prefix: &[BlockMapping], decoy: &[BlockMapping]) -> Option<()> {
    let copier = &job.connection.copier;
    let host = &copier.host;
    let indexer = job.connection.process.indexer.as_ref()?;

    let pairs = prefix.iter().zip(decoy);
    for (block, decoy) in pairs.filter(|(block, _)| block.engine.group == 0) {
        for &(offset, size) in &indexer.pages {
            if u64::from(offset) + u64::from(size) > host.block_bytes {
                return None;
            }
            let locate = |block: &BlockMapping| host.offset(block.host_block) + u64::from(offset);
            let mut page = vec![0; size as usize];
            host.region.read(locate(decoy), &mut page)?;
            host.region.write(locate(block), &page)?;
        }
        copier.seal(block)?;
    }
    Some(())
}

/// The transfer actors start only for an engine that has passed, so the copy runs on this thread.
fn copy(job: &Job, kind: CopyKind, blocks: &[BlockMapping]) -> Result<(), DirectError> {
    let copier = &job.connection.copier;
    copier
        .path
        .run_blocking(copier.describe(kind, job.step(), blocks.to_vec()))
}

fn save(job: &Job, blocks: &[BlockMapping]) -> Result<(), DirectError> {
    copy(job, CopyKind::Save, blocks)?;

    let copier = &job.connection.copier;
    let sealed = blocks.iter().try_for_each(|block| copier.seal(block));
    Ok(sealed.ok_or(DeviceError::OutOfBounds)?)
}
