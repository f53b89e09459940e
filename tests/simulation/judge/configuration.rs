//! The values of `--mechanisms` that are compared, and which of them need no trial of their own.

use starling_actors::router::scheduling::mechanisms::{Mechanism, MechanismModes, Mode};
use strum::VariantArray;

/// Displays as the value of `--mechanisms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum Configuration {
    #[display("all=off")]
    Off,
    #[display("all=act")]
    On,
    #[display("all=observe")]
    Observe,
    #[display("all=off,{_0}=act")]
    Only(Mechanism),
    #[display("all=act,{_0}=off")]
    Without(Mechanism),
}

impl Configuration {
    /// Returns the baseline, and then first the configurations whose trials can replace others.
    pub(super) fn all() -> Vec<Self> {
        let mechanisms = Mechanism::VARIANTS.iter().copied();
        itertools::chain!(
            [Self::Off, Self::On, Self::Observe],
            mechanisms.clone().map(Self::Without),
            mechanisms.map(Self::Only),
        )
        .collect()
    }

    fn mode(self, mechanism: Mechanism) -> Mode {
        let modes: MechanismModes = self.to_string().parse().unwrap();
        modes.get(mechanism)
    }

    /// Returns whether a trial of `self` also stands for `other`: the two may differ only in
    /// mechanisms that were running and found nothing to do.
    pub(super) fn covers(self, other: Self, has_intervened: impl Fn(Mechanism) -> bool) -> bool {
        let makes_no_difference = |mechanism| {
            let mode = self.mode(mechanism);
            (mode == Mode::Act) == (other.mode(mechanism) == Mode::Act)
                || (mode != Mode::Off && !has_intervened(mechanism))
        };

        // The other three always run, which exposes an effect that no intervention counts.
        matches!(other, Self::Only(_) | Self::Without(_))
            && Mechanism::VARIANTS.iter().copied().all(makes_no_difference)
    }
}

#[test]
fn trial_covers_only_changes_to_mechanisms_that_it_saw_idle() {
    use Configuration::{Observe, Off, On, Only, Without};
    use Mechanism::{Ejection, Sessions};
    let has_intervened = |mechanism| mechanism == Sessions;

    assert!(On.covers(Without(Ejection), has_intervened));
    assert!(On.covers(Only(Sessions), has_intervened));
    assert!(Observe.covers(Only(Ejection), has_intervened));

    assert!(!On.covers(Without(Sessions), has_intervened));
    assert!(!On.covers(Only(Ejection), has_intervened));
    assert!(!Observe.covers(Only(Sessions), has_intervened));
    assert!(!Off.covers(Only(Ejection), |_| false));
    assert!(!Off.covers(Observe, |_| false));
}
