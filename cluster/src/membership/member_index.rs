//! O(1) index over the member list of the `foca` SWIM library. Also maintains per-bucket digests,
//! which two nodes compare to find where their member lists differ (push/pull sync).
//!
//! The index filters stale updates before they reach foca's linear search. It holds one 16-byte
//! entry per member, including down members.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use foca::{Member, State};
use starling_ids::Incarnation;

use super::{Identity, identity};
use crate::anti_entropy::BucketSum;

/// Number of push/pull digest buckets. The digests take a few hundred bytes, and one differing
/// bucket in a 10,000-node cluster transfers about 160 members.
pub(super) const NUM_BUCKETS: usize = 64;
/// Maximum generation, the number of times that one process has rejoined after being declared down.
/// It is packed into 30 bits.
pub(super) const MAX_GENERATION: u32 = (1 << 30) - 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemberEntry {
    incarnation: u64,
    /// Generation in the upper 30 bits, state in the lower two.
    packed: u32,
    /// Incremented when the member refutes a suspicion.
    pub(super) swim_incarnation: u16,
    /// Distinguishes processes that share a name and an incarnation.
    addr_hash: u16,
}

impl MemberEntry {
    fn new(member: &Member<Identity>) -> Self {
        let id = member.id();
        let state = match member.state() {
            State::Alive => 0,
            State::Suspect => 1,
            State::Down => 2,
        };
        let packed = id.generation.min(MAX_GENERATION) << 2 | state;
        Self {
            incarnation: id.incarnation.0,
            packed,
            swim_incarnation: member.incarnation(),
            addr_hash: addr_hash(id),
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        Incarnation(self.incarnation)
    }

    pub(super) fn state(&self) -> State {
        match self.packed & 3 {
            0 => State::Alive,
            1 => State::Suspect,
            _ => State::Down,
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.packed & 3 != 2
    }

    fn version(&self) -> (u64, u32) {
        (self.incarnation, self.packed >> 2)
    }

    /// Whether the entry describes `id`. Addresses collide with probability 2^-16.
    pub(super) fn matches(&self, id: &Identity) -> bool {
        self.version() == version(id) && self.addr_hash == addr_hash(id)
    }

    /// Hashes the entry for its bucket's digest. Includes the address, so that a sync reveals two
    /// processes using one name. Excludes the suspect state, which lasts only seconds.
    fn digest(&self, key: u64) -> u64 {
        let (incarnation, generation) = self.version();
        mix(
            mix(mix(key, incarnation), u64::from(generation)),
            u64::from(self.swim_incarnation) << 16 | u64::from(self.addr_hash),
        )
    }

    fn fingerprint(&self, key: u64) -> u64 {
        mix(key, self.incarnation)
    }
}

/// How an update compares with the indexed state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpdateStatus {
    New,
    /// Already applied or superseded.
    Stale,
    /// Same name, incarnation and generation, but another address. The caller must compare the full
    /// addresses, since the index stores only a hash.
    Conflict,
}

/// Mirror of foca's member list, keyed by name hash.
#[derive(Debug)]
pub(super) struct MemberIndex {
    entries: HashMap<u64, MemberEntry, BuildHasherDefault<PassthroughHasher>>,
    num_active: usize,
    buckets: [BucketSum; NUM_BUCKETS],
    fingerprint: u64,
}

impl Default for MemberIndex {
    fn default() -> Self {
        Self {
            entries: HashMap::default(),
            num_active: 0,
            buckets: [BucketSum::default(); NUM_BUCKETS],
            fingerprint: 0,
        }
    }
}

impl MemberIndex {
    pub(super) fn get(&self, key: u64) -> Option<MemberEntry> {
        self.entries.get(&key).copied()
    }

    /// Returns the entry for `id`'s name only if it describes this exact identity.
    pub(super) fn get_exact(&self, id: &Identity) -> Option<MemberEntry> {
        self.get(id.key()).filter(|entry| entry.matches(id))
    }

    /// Whether this exact identity is alive or suspect.
    pub(super) fn is_active(&self, id: &Identity) -> bool {
        self.get_exact(id).is_some_and(|entry| entry.is_active())
    }

    /// Number of alive and suspect members.
    pub(super) fn num_active(&self) -> usize {
        self.num_active
    }

    /// Determines whether `update` is newer than the indexed state. Compares incarnation (boot
    /// counter) and generation first, then applies SWIM's override rules.
    pub(super) fn classify(&self, update: &Member<Identity>) -> UpdateStatus {
        let Some(entry) = self.get(update.id().key()) else {
            return UpdateStatus::New;
        };
        let is_new = if entry.matches(update.id()) {
            let later = update.incarnation() > entry.swim_incarnation;
            match (entry.state(), update.state()) {
                (State::Down, _) => false,
                (_, State::Down) => true,
                (State::Alive, State::Suspect) => update.incarnation() >= entry.swim_incarnation,
                _ => later,
            }
        } else if entry.version() == version(update.id()) {
            return UpdateStatus::Conflict;
        } else {
            version(update.id()) > entry.version()
        };
        if is_new {
            UpdateStatus::New
        } else {
            UpdateStatus::Stale
        }
    }

    pub(super) fn set(&mut self, member: &Member<Identity>) {
        let key = member.id().key();
        let new = MemberEntry::new(member);
        let old = self.entries.insert(key, new);
        self.update_digests(key, old, Some(new));
    }

    pub(super) fn remove(&mut self, key: u64) {
        let old = self.entries.remove(&key);
        self.update_digests(key, old, None);
    }

    fn update_digests(&mut self, key: u64, old: Option<MemberEntry>, new: Option<MemberEntry>) {
        let bucket = bucket_index(key);
        if let Some(old) = old.filter(MemberEntry::is_active) {
            self.num_active -= 1;
            self.buckets[bucket].remove(old.digest(key));
            self.fingerprint = self.fingerprint.wrapping_sub(old.fingerprint(key));
        }
        if let Some(new) = new.filter(MemberEntry::is_active) {
            self.num_active += 1;
            self.buckets[bucket].insert(new.digest(key));
            self.fingerprint = self.fingerprint.wrapping_add(new.fingerprint(key));
        }
    }

    /// Returns the checksum of a bucket, counting `local` as a member.
    pub(super) fn bucket_sum(&self, index: usize, local: &Member<Identity>) -> BucketSum {
        let key = local.id().key();
        let mut sum = self.buckets[index];
        if bucket_index(key) == index {
            sum.insert(MemberEntry::new(local).digest(key));
        }
        sum
    }

    /// Order-independent hash of the names and incarnations of `local` and all active members.
    pub(super) fn fingerprint(&self, local: &Identity) -> u64 {
        self.fingerprint
            .wrapping_add(mix(local.key(), local.incarnation.0))
    }
}

pub(super) fn bucket_index(key: u64) -> usize {
    (key >> 32) as usize % NUM_BUCKETS
}

fn version(id: &Identity) -> (u64, u32) {
    (id.incarnation.0, id.generation.min(MAX_GENERATION))
}

fn addr_hash(id: &Identity) -> u16 {
    identity::address_hash(id.address()) as u16
}

/// Combines two values with the SplitMix64 finalizer, so that sums of results work as set hashes.
fn mix(hash: u64, value: u64) -> u64 {
    let mut mixed = hash
        .rotate_left(23)
        .wrapping_add(value)
        .wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Hasher for keys that are already hashes.
#[derive(Debug, Default)]
pub(super) struct PassthroughHasher(u64);

impl Hasher for PassthroughHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(*byte);
        }
    }

    fn write_u64(&mut self, key: u64) {
        self.0 = key;
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use proptest::prelude::*;
    use starling_ids::NodeId;

    use super::*;

    fn id(name: u8, port: u16, boot: u64, generation: u32) -> Identity {
        let node = NodeId::new(&format!("n{name}")).expect("name");
        Identity::new(
            node,
            SocketAddr::from(([10, 0, 0, 1], port)),
            Incarnation(boot),
        )
        .with_generation(generation)
    }

    fn state(number: u8) -> State {
        [State::Alive, State::Suspect, State::Down][usize::from(number % 3)]
    }

    #[test]
    fn entry_is_16_bytes() {
        assert_eq!(size_of::<MemberEntry>(), 16);
    }

    #[test]
    fn converged_nodes_have_equal_digests() {
        let a = Member::alive(id(1, 1, 1, 0));
        let b = Member::alive(id(2, 2, 1, 0));
        let mut index_a = MemberIndex::default();
        let mut index_b = MemberIndex::default();
        index_a.set(&b);
        index_b.set(&a);
        for index in 0..NUM_BUCKETS {
            assert_eq!(index_a.bucket_sum(index, &a), index_b.bucket_sum(index, &b));
        }
        assert_eq!(index_a.fingerprint(a.id()), index_b.fingerprint(b.id()));
        index_b.set(&Member::new(a.id().clone(), 1, State::Alive));
        assert!(
            (0..NUM_BUCKETS)
                .any(|index| index_a.bucket_sum(index, &a) != index_b.bucket_sum(index, &b)),
            "a refutation should change the digest"
        );
    }

    proptest! {
        /// The index accepts the same updates as foca, and digests are independent of update order.
        #[test]
        fn index_matches_foca(
            updates in proptest::collection::vec((0..4u8, 1..3u16, 0..2u64, 0..2u32, 0..3u16, 0..3u8), 1..60),
        ) {
            let local = id(9, 9, 0, 0);
            let config = crate::membership::tuning::foca_config(0);
            let rng = <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(1);
            let mut foca = foca::Foca::new(local.clone(), config, rng, foca::PostcardCodec);
            let mut index = MemberIndex::default();
            for (name, port, boot, generation, swim_incarnation, number) in updates {
                let update = Member::new(id(name, port, boot, generation), swim_incarnation, state(number));
                let before = foca.iter_membership_state().find(|m| m.id().key() == update.id().key()).cloned();
                let is_new = match index.classify(&update) {
                    UpdateStatus::New => true,
                    UpdateStatus::Stale => false,
                    UpdateStatus::Conflict => before.as_ref().is_some_and(|before| update.id().supersedes(before.id())),
                };
                foca.apply_many(std::iter::once(update.clone()), false, foca::AccumulatingRuntime::new()).expect("applies");
                let after = foca.iter_membership_state().find(|m| m.id().key() == update.id().key()).cloned();
                prop_assert_eq!(is_new, before != after, "{:?} on {:?}", update, before);
                if is_new {
                    index.set(&update);
                }
            }
            let mut fresh = MemberIndex::default();
            foca.iter_membership_state().for_each(|member| fresh.set(member));
            prop_assert_eq!(index.buckets, fresh.buckets);
            prop_assert_eq!((index.fingerprint, index.num_active()), (fresh.fingerprint, foca.num_members()));
        }
    }
}
