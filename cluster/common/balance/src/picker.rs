//! Picks one of several equivalent instances.

/// A load-balancing algorithm, with its inputs for one pick.
#[derive(Debug, Clone, Copy)]
pub enum PickStrategy {
    /// Cycles through the candidates. Holds a counter that increases with each request.
    RoundRobin(usize),
    /// Picks uniformly. Holds a random number.
    Random(u64),
    /// Picks the least loaded candidate. Holds a round-robin counter that breaks ties.
    LeastLoaded(usize),
    /// Picks the less loaded of two distinct random candidates, so that independent clients do not
    /// all pick the same instance. Holds a random number, 32 bits for each sample.
    PowerOfTwoChoices(u64),
}

impl PickStrategy {
    /// Returns an index below `count`, or `None` if `count` is zero. `load` maps an index to that
    /// candidate's load.
    pub fn pick<L: Ord>(self, count: usize, load: impl Fn(usize) -> L) -> Option<usize> {
        match self {
            Self::RoundRobin(counter) => counter.checked_rem(count),
            Self::Random(random) => (random as usize).checked_rem(count),
            Self::LeastLoaded(counter) => (0..count)
                .map(|step| (counter + step) % count)
                .min_by_key(|index| load(*index)),
            Self::PowerOfTwoChoices(random) => {
                let first = (random as u32 as usize).checked_rem(count)?;
                let second = ((random >> 32) as usize)
                    .checked_rem(count - 1)
                    .map(|skip| (first + 1 + skip) % count);
                let less_loaded = second.filter(|second| load(*second) < load(first));
                Some(less_loaded.unwrap_or(first))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn two_choices(loads: &[u32], random: u64) -> Option<usize> {
        PickStrategy::PowerOfTwoChoices(random).pick(loads.len(), |index| loads[index])
    }

    #[test]
    fn two_choices_handles_zero_or_one_candidate() {
        assert_eq!(two_choices(&[], 0x2_0000_0001), None);
        assert_eq!(two_choices(&[9], 0x2_0000_0001), Some(0));
    }

    proptest! {
        #[test]
        fn two_choices_never_picks_the_most_loaded(random: u64, busiest in 0usize..3) {
            let mut loads = [1, 1, 1];
            loads[busiest] = 9;
            prop_assert_ne!(two_choices(&loads, random), Some(busiest));
        }
    }
}
