//! Where a store keeps its [index entries](super::record), so that finding those that are due does
//! not take longer with the number of later ones.

mod buckets;
mod sorted;

pub(super) use buckets::BucketIndex;
use bytes::Bytes;
use object_store::PutPayload;
use object_store::path::Path;
pub(super) use sorted::SortedIndex;

use super::record::IndexEntry;
use super::versioned::{StoreFuture, StoreStream};

/// An entry is written once, and appears whole or not at all. `state` is the path of the record
/// that it leads to.
pub(super) trait ReminderIndex: std::fmt::Debug + Send + Sync {
    fn path(&self, kind: &str, entry: IndexEntry) -> Path;

    fn put<'a>(
        &'a self,
        path: &'a Path,
        state: &'a Path,
        payload: PutPayload,
    ) -> StoreFuture<'a, ()>;

    fn get<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<Bytes>>;

    /// Succeeds if the entry does not exist.
    fn remove<'a>(&'a self, path: &'a Path, state: &'a Path) -> StoreFuture<'a, ()>;

    /// Lists the entries that were written for `state`, if the index knows them.
    fn entries_of<'a>(&'a self, _state: &'a Path) -> StoreFuture<'a, Vec<IndexEntry>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    /// Lists the entries that are due by `until_secs`, in any order.
    fn due(&self, kind: &str, until_secs: u64) -> StoreStream<'static, IndexEntry>;
}
