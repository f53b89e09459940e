//! Engines around another engine: what they do not do themselves they hand on, by methods that are written here alone.
//!
//! Used by the engine with faults and by tests. Never: decides anything.

/// Writes methods of [`crate::Engine`] that hand on to the engine in the field `inner`.
#[macro_export]
macro_rules! hand_on {
    ($($method:ident)+) => { $($crate::handed_on!($method);)+ };
}

/// One method for [`hand_on!`].
#[doc(hidden)]
#[macro_export]
macro_rules! handed_on {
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
    (fault) => {
        fn fault(&mut self, id: $crate::SequenceId) -> Option<$crate::SequenceFault> {
            self.inner.fault(id)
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
    (export_block) => {
        fn export_block(&self, hash: ::starling_ids::BlockHash) -> Option<$crate::ExportedBlock> {
            self.inner.export_block(hash)
        }
    };
    (import_block) => {
        fn import_block(
            &mut self,
            block: &$crate::ExportedBlock,
        ) -> ::std::result::Result<Vec<::starling_kv::events::KvEvent>, $crate::EngineError> {
            self.inner.import_block(block)
        }
    };
    (memory) => {
        fn memory(&self) -> Option<$crate::backend::KvMemory> {
            self.inner.memory()
        }
    };
    (lend) => {
        fn lend(
            &mut self,
            hashes: &[::starling_ids::BlockHash],
            tokens: &[::starling_ids::TokenId],
            from: usize,
        ) -> Vec<$crate::backend::BlockSlot> {
            self.inner.lend(hashes, tokens, from)
        }
    };
    (give_back) => {
        fn give_back(&mut self, slots: &[$crate::backend::BlockSlot]) {
            self.inner.give_back(slots);
        }
    };
    (reserve) => {
        fn reserve(&mut self, blocks: usize) -> Option<Vec<$crate::backend::BlockSlot>> {
            self.inner.reserve(blocks)
        }
    };
    (adopt) => {
        fn adopt(
            &mut self,
            seed: ::starling_kv::hash::HashSeed,
            tokens: &[::starling_ids::TokenId],
            first: usize,
            slots: &[$crate::backend::BlockSlot],
        ) -> $crate::Adoption {
            self.inner.adopt(seed, tokens, first, slots)
        }
    };
    (lend_live) => {
        fn lend_live(
            &mut self,
            id: $crate::SequenceId,
            from: usize,
        ) -> Option<Vec<$crate::backend::BlockSlot>> {
            self.inner.lend_live(id, from)
        }
    };
    (hand_over) => {
        fn hand_over(&mut self, id: $crate::SequenceId, from: usize) -> Option<$crate::HandedOver> {
            self.inner.hand_over(id, from)
        }
    };
    (take_over) => {
        fn take_over(
            &mut self,
            request: $crate::SequenceRequest,
            carried: $crate::Carried,
        ) -> ::std::result::Result<(), $crate::SubmitError> {
            self.inner.take_over(request, carried)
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
            options: &::starling_kv::offload::TierOptions,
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
        fn tier_stats(&self) -> Option<::starling_kv::offload::TierStats> {
            self.inner.tier_stats()
        }
    };
    (tier_reader) => {
        fn tier_reader(&self) -> Option<::starling_kv::offload::TierReader> {
            self.inner.tier_reader()
        }
    };
    (close) => {
        fn close(&mut self, limit: ::std::time::Duration) {
            self.inner.close(limit);
        }
    };
}
