//! The receiving end of the blocks that an engine lends to a transfer.

use std::sync::Arc;

use super::HeldBlocks;

/// Takes an engine's own blocks for a transfer. It is dropped when no more will follow.
#[derive(derive_more::Debug)]
#[debug("BlockSink")]
pub struct BlockSink(Box<dyn FnMut(Arc<dyn HeldBlocks>) + Send>);

impl BlockSink {
    /// `receive` runs on the engine's thread and must not block.
    pub fn new(receive: impl FnMut(Arc<dyn HeldBlocks>) + Send + 'static) -> Self {
        Self(Box::new(receive))
    }

    /// Passes on `blocks`.
    pub fn send(&mut self, blocks: Arc<dyn HeldBlocks>) {
        (self.0)(blocks);
    }
}
