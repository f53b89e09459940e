//! The memory tier: a size-bounded LRU cache of blobs.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{BlobDigest, BlobError, MAX_BLOB_BYTES};

#[derive(Debug)]
struct StoredBlob {
    bytes: Bytes,
    pinned: bool,
    last_used: u64,
}

/// LRU cache that never evicts pinned blobs.
#[derive(Debug)]
pub(super) struct BlobStore {
    entries: BTreeMap<BlobDigest, StoredBlob>,
    used_bytes: usize,
    max_bytes: usize,
    clock: u64,
}

impl BlobStore {
    pub(super) const fn new(max_bytes: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            used_bytes: 0,
            max_bytes,
            clock: 0,
        }
    }

    pub(super) fn put(
        &mut self,
        digest: BlobDigest,
        bytes: Bytes,
        pinned: bool,
    ) -> Result<(), BlobError> {
        if bytes.len() > MAX_BLOB_BYTES {
            return Err(BlobError::TooLarge { len: bytes.len() });
        }

        self.clock += 1;
        if let Some(entry) = self.entries.get_mut(&digest) {
            entry.pinned |= pinned;
            entry.last_used = self.clock;
            return Ok(());
        }

        let pinned_bytes: usize = self
            .entries
            .values()
            .filter(|entry| entry.pinned)
            .map(|entry| entry.bytes.len())
            .sum();
        if pinned_bytes + bytes.len() > self.max_bytes {
            return Err(BlobError::Full);
        }

        while self.used_bytes + bytes.len() > self.max_bytes {
            let oldest = self
                .entries
                .iter()
                .filter(|(_, entry)| !entry.pinned)
                .min_by_key(|(_, entry)| entry.last_used);
            let (&oldest, entry) = oldest.ok_or(BlobError::Full)?;
            self.used_bytes -= entry.bytes.len();
            self.entries.remove(&oldest);
        }

        self.used_bytes += bytes.len();
        let blob = StoredBlob {
            bytes,
            pinned,
            last_used: self.clock,
        };
        self.entries.insert(digest, blob);
        Ok(())
    }

    pub(super) fn get(&mut self, digest: &BlobDigest) -> Option<Bytes> {
        self.clock += 1;
        let entry = self.entries.get_mut(digest)?;
        entry.last_used = self.clock;
        Some(entry.bytes.clone())
    }

    pub(super) const fn used_bytes(&self) -> usize {
        self.used_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_lru_and_keeps_pinned_blobs() {
        let mut store = BlobStore::new(10);
        let blob = |byte: u8| (BlobDigest::compute(&[byte; 4]), Bytes::from(vec![byte; 4]));
        let [(a, a_bytes), (b, b_bytes), (c, c_bytes), (d, d_bytes)] = [1, 2, 3, 4].map(blob);
        store.put(a, a_bytes.clone(), true).expect("fits");
        store.put(b, b_bytes, false).expect("fits");
        store.put(c, c_bytes.clone(), false).expect("evicts b");
        assert_eq!(
            (store.get(&a), store.get(&b), store.get(&c)),
            (Some(a_bytes), None, Some(c_bytes))
        );
        store
            .put(c, Bytes::new(), true)
            .expect("pins the existing entry");
        assert_eq!(store.put(d, d_bytes, true), Err(BlobError::Full));
        assert_eq!(store.used_bytes(), 8);
        let oversized = Bytes::from(vec![0; MAX_BLOB_BYTES + 1]);
        assert_eq!(
            store.put(d, oversized, false),
            Err(BlobError::TooLarge {
                len: MAX_BLOB_BYTES + 1
            })
        );
    }
}
