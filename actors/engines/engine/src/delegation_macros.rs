//! Delegation macros for engines that wrap another engine.

/// Implements the listed [`crate::Engine`] methods by forwarding to `self.inner`.
#[macro_export]
macro_rules! delegate_engine {
    ($($method:ident)+) => { $($crate::delegate_engine_method!($method);)+ };
}

/// Expands one method for [`delegate_engine!`].
#[doc(hidden)]
#[macro_export]
macro_rules! delegate_engine_method {
    (capabilities) => {
        fn capabilities(&self) -> &::starling_protocol::model::Capabilities {
            self.inner.capabilities()
        }
    };
    (submit) => {
        fn submit(
            &mut self,
            request: $crate::SequenceRequest,
        ) -> ::std::result::Result<(), $crate::SubmitError> {
            self.inner.submit(request)
        }
    };
    (cancel) => {
        fn cancel(&mut self, id: $crate::SequenceId) -> bool {
            self.inner.cancel(id)
        }
    };
    (step) => {
        fn step(&mut self) -> ::std::result::Result<$crate::StepOutput, $crate::EngineError> {
            self.inner.step()
        }
    };
    (take_error) => {
        fn take_error(&mut self, id: $crate::SequenceId) -> Option<$crate::SequenceError> {
            self.inner.take_error(id)
        }
    };
    (load) => {
        fn load(&self) -> ::starling_protocol::load::EngineLoad {
            self.inner.load()
        }
    };
    (inventory) => {
        fn inventory(&self) -> Vec<(Option<::starling_ids::BlockHash>, ::starling_ids::BlockHash)> {
            self.inner.inventory()
        }
    };
    (memory) => {
        fn memory(&self) -> Option<$crate::backend::KvMemory> {
            self.inner.memory()
        }
    };
    (pin_prefix) => {
        fn pin_prefix(
            &mut self,
            hashes: &[::starling_ids::BlockHash],
            tokens: &[::starling_ids::TokenId],
            from: usize,
        ) -> Vec<$crate::backend::BlockId> {
            self.inner.pin_prefix(hashes, tokens, from)
        }
    };
    (release_blocks) => {
        fn release_blocks(&mut self, block_ids: &[$crate::backend::BlockId]) {
            self.inner.release_blocks(block_ids);
        }
    };
    (reserve) => {
        fn reserve(&mut self, blocks: usize) -> Option<Vec<$crate::backend::BlockId>> {
            self.inner.reserve(blocks)
        }
    };
    (commit_blocks) => {
        fn commit_blocks(
            &mut self,
            seed: ::starling_kv::hash::HashSeed,
            tokens: &[::starling_ids::TokenId],
            first: usize,
            block_ids: &[$crate::backend::BlockId],
        ) {
            self.inner.commit_blocks(seed, tokens, first, block_ids);
        }
    };
    (pin_sequence_blocks) => {
        fn pin_sequence_blocks(
            &mut self,
            id: $crate::SequenceId,
            from: usize,
        ) -> Option<Vec<$crate::backend::BlockId>> {
            self.inner.pin_sequence_blocks(id, from)
        }
    };
    (migrate_out) => {
        fn migrate_out(
            &mut self,
            id: $crate::SequenceId,
            from: usize,
        ) -> Option<$crate::MigratedSequence> {
            self.inner.migrate_out(id, from)
        }
    };
    (migrate_in) => {
        fn migrate_in(
            &mut self,
            request: $crate::SequenceRequest,
            incoming: $crate::IncomingBlocks,
        ) -> ::std::result::Result<(), $crate::SubmitError> {
            self.inner.migrate_in(request, incoming)
        }
    };
    (take_events) => {
        fn take_events(&mut self) -> Vec<::starling_kv::events::KvEvent> {
            self.inner.take_events()
        }
    };
    (clear_cache) => {
        fn clear_cache(&mut self) -> Vec<::starling_kv::events::KvEvent> {
            self.inner.clear_cache()
        }
    };
    (open_tiers) => {
        fn open_tiers(
            &mut self,
            options: &::starling_kv::offload::OffloadOptions,
        ) -> ::std::result::Result<(), ::starling_kv::offload::DiskError> {
            self.inner.open_tiers(options)
        }
    };
    (tier_inventory) => {
        fn tier_inventory(&self) -> Vec<::starling_kv::offload::TierInventory> {
            self.inner.tier_inventory()
        }
    };
    (tier_stats) => {
        fn tier_stats(&self) -> Option<::starling_kv::offload::OffloadStats> {
            self.inner.tier_stats()
        }
    };
    (tier_reader) => {
        fn tier_reader(&self) -> Option<::starling_kv::offload::TierReader> {
            self.inner.tier_reader()
        }
    };
    (close) => {
        fn close(&mut self, timeout: ::std::time::Duration) {
            self.inner.close(timeout);
        }
    };
}
