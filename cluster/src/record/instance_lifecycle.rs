//! Lifecycle states of an instance (an endpoint served by a node) and their valid transitions.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::UnknownVariant;

/// Lifecycle state of an instance. Only [`Lifecycle::Serving`] accepts requests.
///
/// ```text
/// joining ─▶ warming ◀─▶ serving
///    └──────────┴───────────┴──▶ draining ─▶ drained         any state ─▶ gone
/// ```
///
/// `serving` returns to `warming` when the engine restarts. Draining is irreversible: serving again
/// requires a new instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum Lifecycle {
    /// The node is joining.
    Joining,
    /// Initializing, for example loading a model.
    Warming,
    /// Accepting requests.
    Serving,
    /// Finishing in-flight requests and rejecting new ones.
    Draining,
    /// No in-flight requests remain.
    Drained,
    /// About to be removed from service discovery.
    Gone,
}

/// A lifecycle transition that is not allowed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("an instance that is {from} cannot become {to}")]
pub struct InvalidTransition {
    /// Current state.
    pub from: Lifecycle,
    /// Requested state.
    pub to: Lifecycle,
}

impl Lifecycle {
    /// All states, in lifecycle order.
    pub const ALL: [Self; 6] = [
        Self::Joining,
        Self::Warming,
        Self::Serving,
        Self::Draining,
        Self::Drained,
        Self::Gone,
    ];

    /// Returns whether the transition is valid. Self-transitions always are.
    pub const fn can_transition_to(self, next: Self) -> bool {
        match next {
            Self::Joining => matches!(self, Self::Joining),
            Self::Warming | Self::Serving => {
                matches!(self, Self::Joining | Self::Warming | Self::Serving)
            }
            Self::Draining => !matches!(self, Self::Drained | Self::Gone),
            Self::Drained => matches!(self, Self::Draining | Self::Drained),
            Self::Gone => true,
        }
    }

    /// Transitions to `next`. The state is unchanged on error.
    pub const fn transition_to(&mut self, next: Self) -> Result<(), InvalidTransition> {
        if !self.can_transition_to(next) {
            return Err(InvalidTransition {
                from: *self,
                to: next,
            });
        }
        *self = next;
        Ok(())
    }

    /// Returns the name used in tables, metrics and logs.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Joining => "joining",
            Self::Warming => "warming",
            Self::Serving => "serving",
            Self::Draining => "draining",
            Self::Drained => "drained",
            Self::Gone => "gone",
        }
    }
}

impl fmt::Display for Lifecycle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

impl From<Lifecycle> for u8 {
    fn from(lifecycle: Lifecycle) -> Self {
        lifecycle as Self
    }
}

impl TryFrom<u8> for Lifecycle {
    type Error = UnknownVariant;

    fn try_from(number: u8) -> Result<Self, UnknownVariant> {
        Self::ALL
            .get(usize::from(number))
            .copied()
            .ok_or(UnknownVariant("lifecycle state"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_listed_transitions_are_valid() {
        use Lifecycle::{Drained, Draining, Gone, Joining, Serving, Warming};
        let legal = [
            (Joining, vec![Joining, Warming, Serving, Draining, Gone]),
            (Warming, vec![Warming, Serving, Draining, Gone]),
            (Serving, vec![Warming, Serving, Draining, Gone]),
            (Draining, vec![Draining, Drained, Gone]),
            (Drained, vec![Drained, Gone]),
            (Gone, vec![Gone]),
        ];
        for (from, next) in legal {
            let allowed: Vec<_> = Lifecycle::ALL
                .into_iter()
                .filter(|to| from.can_transition_to(*to))
                .collect();
            assert_eq!(allowed, next, "{from}");
            assert_eq!(Lifecycle::try_from(u8::from(from)), Ok(from));
        }
        assert!(Lifecycle::try_from(6).is_err());
    }

    proptest! {
        #[test]
        fn draining_is_irreversible(steps in proptest::collection::vec(0..6u8, 0..40)) {
            let mut state = Lifecycle::Joining;
            let mut shutting_down = false;
            for step in steps {
                let next = Lifecycle::try_from(step).expect("valid lifecycle state");
                let before = state;
                let outcome = state.transition_to(next);
                prop_assert_eq!(outcome.is_ok(), before.can_transition_to(next));
                prop_assert!(outcome.is_ok() || state == before, "rejected transition changed the state");
                shutting_down |= state >= Lifecycle::Draining;
                prop_assert!(!shutting_down || state >= Lifecycle::Draining);
            }
        }
    }
}
