//! The index of an object store: `Reminders/KIND/ENTRY`. An entry's name starts with its due time,
//! and S3 lists names in lexicographic order, so a scan stops within the first page that is not due.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, future};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutPayload};

use super::ReminderIndex;
use crate::durable::record::IndexEntry;
use crate::durable::versioned::{StoreError, StoreFuture, StoreStream, if_found};

/// Not a valid kind, so no actor has this path.
pub(super) const PREFIX: &str = "Reminders";
/// How many later names must arrive in order before a scan stops. `ObjectStore::list` promises no
/// order, and the directory buckets of S3 Express have none.
const LOOKAHEAD: usize = 64;

#[derive(Debug)]
pub(in crate::durable) struct SortedIndex(pub(in crate::durable) Arc<dyn ObjectStore>);

impl ReminderIndex for SortedIndex {
    fn path(&self, kind: &str, entry: IndexEntry) -> Path {
        Path::from_iter([PREFIX, kind, &entry.to_string()])
    }

    fn put<'a>(&'a self, path: &'a Path, _: &'a Path, payload: PutPayload) -> StoreFuture<'a, ()> {
        Box::pin(async move { Ok(self.0.put(path, payload).await.map(drop)?) })
    }

    fn get<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<Bytes>> {
        Box::pin(async move { if_found(async { self.0.get(path).await?.bytes().await }.await) })
    }

    fn remove<'a>(&'a self, path: &'a Path, _: &'a Path) -> StoreFuture<'a, ()> {
        Box::pin(async move { if_found(self.0.delete(path).await).map(drop) })
    }

    fn due(&self, kind: &str, until_secs: u64) -> StoreStream<'static, IndexEntry> {
        let objects = self.0.list(Some(&Path::from_iter([PREFIX, kind])));
        let names = objects.map_ok(|object| object.location.filename().unwrap_or("").to_owned());
        take_due(names.map_err(StoreError::from).boxed(), until_secs)
    }
}

fn take_due(
    names: StoreStream<'static, String>,
    until_secs: u64,
) -> StoreStream<'static, IndexEntry> {
    // Sorts after `UNTIL-...`, and before every later time with as many digits.
    let bound = format!("{until_secs}.");
    let mut previous = String::new();
    // `None` once a name was out of order.
    let mut num_later = Some(0);

    let may_precede_due = move |name: &String| {
        num_later = num_later
            .filter(|_| previous <= *name)
            .map(|count| count + usize::from(*name > bound));
        previous.clone_from(name);
        future::ok(num_later.is_none_or(|count| count <= LOOKAHEAD))
    };
    let parse = move |name: String| {
        future::ok(IndexEntry::parse(&name).filter(|entry| entry.due_secs <= until_secs))
    };
    let names = names.try_take_while(may_precede_due);
    names.try_filter_map(parse).boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::stream;

    use super::*;

    const NOW: u64 = 1_800_000_000;

    /// Returns the number of due entries, and how many names were read to find them.
    async fn scan(times: impl Iterator<Item = u64> + Send + 'static) -> (usize, usize) {
        let num_read = Arc::new(AtomicUsize::new(0));
        let counter = num_read.clone();
        let names = stream::iter(times).map(move |secs| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(format!("{secs}-1-7"))
        });

        let due: Vec<_> = take_due(names.boxed(), NOW).try_collect().await.unwrap();
        (due.len(), num_read.load(Ordering::Relaxed))
    }

    #[tokio::test]
    async fn scan_of_a_million_entries_stops_soon_after_those_that_are_due() {
        let found = scan(NOW - 2_999..NOW + 1_000_000).await;
        assert_eq!(found, (3_000, 3_000 + LOOKAHEAD + 1));
    }

    #[tokio::test]
    async fn unsorted_listing_is_read_to_its_end() {
        assert_eq!(scan((NOW..NOW + 1_000).rev()).await, (1, 1_000));
    }
}
