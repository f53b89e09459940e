//! Chooses the peer that takes each of a draining worker's prefixes: the one with the most room.

use super::commands::PoolUsage;

/// Sessions may displace this fraction of a peer's cached blocks. Those are its least recently used.
const DISPLACED_FRACTION: u64 = 4;

#[derive(Debug)]
struct Target<P> {
    peer: P,
    displaceable: u64,
    /// Negative once cached blocks are displaced.
    unused: i64,
}

impl<P> Target<P> {
    fn room(&self, is_session: bool) -> i64 {
        let displaceable = if is_session { self.displaceable } else { 0 };
        self.unused.saturating_add_unsigned(displaceable)
    }
}

/// The room that peers have left.
#[derive(Debug)]
pub(super) struct Placement<P> {
    targets: Vec<Target<P>>,
}

impl<P: Clone + PartialEq> Placement<P> {
    pub(super) fn new(peers: impl IntoIterator<Item = (P, PoolUsage)>) -> Self {
        let target = |(peer, usage): (P, PoolUsage)| Target {
            peer,
            displaceable: usage.cached / DISPLACED_FRACTION,
            unused: i64::try_from(usage.unused).unwrap_or(i64::MAX),
        };
        Self {
            targets: peers.into_iter().map(target).collect(),
        }
    }

    /// Reserves `blocks` on a peer. A prompt that has not been continued may never be, so it gets
    /// only unused blocks.
    pub(super) fn reserve(&mut self, blocks: u64, is_session: bool) -> Option<P> {
        let targets = self.targets.iter_mut();
        let target = targets.max_by_key(|target| target.room(is_session))?;
        if target.room(is_session).saturating_sub_unsigned(blocks) < 0 {
            return None;
        }

        target.unused = target.unused.saturating_sub_unsigned(blocks);
        Some(target.peer.clone())
    }

    /// Returns reserved blocks that `peer` did not need, such as those of a shared prefix.
    pub(super) fn refund(&mut self, peer: &P, blocks: u64) {
        if let Some(target) = self.targets.iter_mut().find(|target| target.peer == *peer) {
            target.unused = target.unused.saturating_add_unsigned(blocks);
        }
    }

    /// Gives nothing more to `peer`.
    pub(super) fn remove(&mut self, peer: &P) {
        self.targets.retain(|target| target.peer != *peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placement(usages: &[(u64, u64)]) -> Placement<usize> {
        let usage = |&(unused, cached)| PoolUsage { unused, cached };
        Placement::new(usages.iter().map(usage).enumerate())
    }

    fn fill(mut placement: Placement<usize>, num_sessions: usize) -> [usize; 3] {
        let mut counts = [0; 3];
        for peer in (0..num_sessions).filter_map(|_| placement.reserve(10, true)) {
            counts[peer] += 1;
        }
        counts
    }

    #[test]
    fn empty_replacement_takes_the_sessions() {
        let peers = placement(&[(0, 400), (400, 0), (0, 400)]);
        assert_eq!(fill(peers, 30), [0, 30, 0]);
    }

    #[test]
    fn full_peers_share_the_sessions_and_keep_most_of_their_cache() {
        assert_eq!(fill(placement(&[(0, 400); 3]), 12), [4, 4, 4]);
        assert_eq!(fill(placement(&[(0, 400); 3]), 100), [10, 10, 10]);
    }

    #[test]
    fn one_off_prompt_displaces_nothing() {
        let mut peers = placement(&[(15, 400)]);
        assert_eq!(peers.reserve(10, false), Some(0));
        assert_eq!(peers.reserve(10, false), None);

        peers.refund(&0, 5);
        assert_eq!(peers.reserve(10, false), Some(0));
    }
}
