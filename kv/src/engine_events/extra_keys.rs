//! Interprets the `extra_keys` field of engine events.

use super::decode::StoredBlocks;

/// Returns a block's extra hash keys, excluding the adapter name.
fn extra_keys(stored: &StoredBlocks, index: usize) -> impl Iterator<Item = Option<&str>> {
    let adapter = stored.adapter.as_ref().ok().and_then(Option::as_deref);
    let keys = stored.extra_keys.get(index).into_iter().flatten();
    keys.map(|key| key.as_deref())
        .filter(move |key| key.is_none() || *key != adapter)
}

/// Returns the event's cache salt: the `salt` field, or else the first block's extra key if it has
/// exactly one, which is where vLLM puts the salt. Mistaking an image digest for a salt is
/// harmless: the resulting block hashes match no prompt.
pub(super) fn cache_salt(stored: &StoredBlocks) -> Option<&str> {
    let mut first_block_keys = extra_keys(stored, 0);
    stored.salt.as_deref().or_else(|| {
        first_block_keys
            .next()
            .flatten()
            .filter(|_| first_block_keys.next().is_none())
    })
}

/// Returns whether all hash inputs of the block at `index` are known.
pub(super) fn is_hashable(stored: &StoredBlocks, index: usize) -> bool {
    let salt = if index == 0 && stored.parent.is_none() {
        cache_salt(stored)
    } else {
        None
    };
    stored.adapter.is_ok() && extra_keys(stored, index).all(|key| key.is_some() && key == salt)
}
