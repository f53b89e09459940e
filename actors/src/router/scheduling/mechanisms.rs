//! The scheduler's optional mechanisms, and the setting that turns each off, on, or to observation.

use std::str::FromStr;

use strum::VariantArray;

/// A way in which the scheduler departs from sending each request to its cheapest worker at once.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Mechanism {
    /// Keeps requests in the router's queue, rather than the workers', while those are saturated.
    Saturation,
    /// Refuses a request that cannot be served within its wait budget, before the budget is spent.
    EarlyRejection,
    /// Serves younger requests before one whose client will probably leave.
    LearnedTimeouts,
    /// Limits one tenant's share of the sequence slots, for requests that cannot be preempted.
    TenantCap,
    /// Stops running requests for a higher priority, or for a tenant below its share.
    Preemption,
    /// Holds agents that have lost their cache until they fit on a worker, and adds what a
    /// turn would evict to its cost.
    Sessions,
    /// Loads the KV blocks of a queued session before its turn.
    Prefetch,
    /// Isolates, and then refuses, a request that crashes engines.
    Quarantine,
    /// Avoids a worker that fails where its peers succeed.
    Ejection,
    /// Sends an occasional request to an unused worker that looks slow, to measure it again.
    Exploration,
    /// Migrates running requests off an overloaded worker.
    Rebalancing,
}

/// What a [`Mechanism`] does with its conclusions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum Mode {
    /// Nothing.
    Off,
    /// Reports what it would have done.
    Observe,
    /// Acts, and reports that.
    #[default]
    Act,
}

/// The mode of each mechanism. Parsed from a list such as `all=observe,sessions=act`, in which later
/// entries override earlier ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MechanismModes([Mode; Mechanism::VARIANTS.len()]);

impl MechanismModes {
    /// Returns the mode of `mechanism`.
    pub fn get(self, mechanism: Mechanism) -> Mode {
        self.0[mechanism as usize]
    }

    /// Describes the lists that can be parsed.
    pub fn syntax() -> String {
        let names: Vec<&str> = Mechanism::VARIANTS.iter().map(Into::into).collect();
        let names = names.join(", ");
        format!("a list of NAME=off, NAME=observe or NAME=act, where NAME is all or one of {names}")
    }

    /// Sets the mode of `mechanism`.
    #[must_use]
    pub fn with(mut self, mechanism: Mechanism, mode: Mode) -> Self {
        self.0[mechanism as usize] = mode;
        self
    }
}

/// An invalid entry in a list of [`MechanismModes`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid entry {0:?}; expected {syntax}", syntax = MechanismModes::syntax())]
pub struct ParseModesError(String);

impl FromStr for MechanismModes {
    type Err = ParseModesError;

    fn from_str(list: &str) -> Result<Self, Self::Err> {
        let apply = |modes: Self, entry: &str| {
            let (name, mode) = entry.trim().split_once('=')?;
            let mode = mode.parse().ok()?;
            match name {
                "all" => Some(Self([mode; Mechanism::VARIANTS.len()])),
                _ => Some(modes.with(name.parse().ok()?, mode)),
            }
        };

        list.split(',').try_fold(Self::default(), |modes, entry| {
            apply(modes, entry).ok_or_else(|| ParseModesError(entry.to_owned()))
        })
    }
}

/// Applies the modes, and collects what the mechanisms did or would have done.
#[derive(Debug, Default)]
pub(crate) struct Interventions {
    pub(crate) modes: MechanismModes,
    unreported: Vec<Mechanism>,
}

impl Interventions {
    pub(crate) fn is_off(&self, mechanism: Mechanism) -> bool {
        self.modes.get(mechanism) == Mode::Off
    }

    pub(crate) fn acts(&self, mechanism: Mechanism) -> bool {
        self.modes.get(mechanism) == Mode::Act
    }

    /// Records that `mechanism` wants to act, and returns whether it may.
    pub(crate) fn propose(&mut self, mechanism: Mechanism) -> bool {
        if !self.is_off(mechanism) {
            self.unreported.push(mechanism);
        }
        self.acts(mechanism)
    }

    /// Removes the proposals since the last call.
    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (Mechanism, Mode)> {
        let proposals = self.unreported.drain(..);
        proposals.map(|mechanism| (mechanism, self.modes.get(mechanism)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_entries_override_earlier_ones() {
        let modes: MechanismModes = "all=off, tenant-cap=observe".parse().unwrap();

        assert_eq!(modes.get(Mechanism::TenantCap), Mode::Observe);
        assert_eq!(modes.get(Mechanism::Sessions), Mode::Off);
    }

    #[test]
    fn error_names_the_entry_and_the_choices() {
        for entry in ["sessions", "sessions=on", "session=off"] {
            let error = entry.parse::<MechanismModes>().unwrap_err().to_string();
            assert!(error.contains(entry) && error.contains("early-rejection"));
        }
    }
}
