//! Decides what a request does when the workers with its weights pause or load other weights.

use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::model::{ModelCard, VersionedModel};
use starling_protocol::origin::WeightsId;
use starling_protocol::version_selection;
use starling_protocol::weights::WeightsTag;

use crate::catalog::snapshot::{Catalog, CatalogModel, CatalogWorker};

/// A request's model version and adapter digest.
pub(crate) struct WeightsPin<'a> {
    pub(crate) model: &'a VersionedModel,
    pub(crate) constraints: &'a RoutingConstraints,
    /// The card for which the request was tokenized and validated.
    pub(crate) card: &'a ModelCard,
    /// Selects among several versions or adapter digests.
    pub(crate) key: u64,
    /// Whether the request may switch to other weights.
    pub(crate) is_movable: bool,
    /// Whether the response has output, so that it may switch only to later weights.
    pub(crate) has_output: bool,
    /// Whether a worker with these weights has accepted a part of the response.
    pub(crate) is_continuation: bool,
}

/// Whether a request can run on its weights.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum PinStatus {
    /// A routable worker has the weights.
    Routable,
    /// The request must continue on a draining worker.
    Draining,
    /// The request must wait for a paused worker.
    Paused,
    /// The request must switch to these weights.
    Moved(Box<ModelCard>, WeightsId),
    /// Only other weights are served, and the request cannot switch.
    Replaced,
    /// No eligible worker is left, for a reason other than a change.
    Missing,
}

impl PinStatus {
    /// Returns whether routing for the current weights is futile because of a change.
    pub(crate) fn is_changing(&self) -> bool {
        matches!(self, Self::Paused | Self::Moved(..))
    }
}

impl WeightsPin<'_> {
    pub(crate) fn status(&self, catalog: &Catalog) -> PinStatus {
        let is_eligible = |model: &&CatalogModel| model.has_eligible_worker(self.constraints);
        let is_paused = || catalog.paused.get(self.model).filter(is_eligible).is_some();
        // A single-phase worker is of no use while its partner is paused.
        let routable = catalog.models.get(self.model).filter(is_eligible);
        if routable.is_some_and(|model| model.can_serve() || !is_paused()) {
            return PinStatus::Routable;
        }
        // A worker that is finishing counts as paused too, but will not resume with these weights.
        let is_last_chance = |model: &CatalogModel| {
            let mut workers = model.workers.iter();
            !is_paused() || workers.any(|worker| worker.status().is_finishing)
        };
        let draining = catalog.draining.get(self.model).filter(is_eligible);
        if self.is_continuation && draining.is_some_and(is_last_chance) {
            return PinStatus::Draining;
        }

        let any_digest = RoutingConstraints {
            adapter_digest: None,
            ..self.constraints.clone()
        };
        if self.is_movable
            && let Some(moved) = self.select_successor(catalog, &any_digest)
        {
            return moved;
        }

        let name = &self.model.name;
        let is_successor = |(_, model)| self.is_successor(model, &any_digest);
        // An engine that is loading weights has no version yet.
        let will_succeed = |(_, model): (_, &CatalogModel)| {
            self.is_successor(model, &any_digest)
                || (model.card.weights == WeightsTag::UNKNOWN
                    && self.is_compatible(model, &any_digest))
        };
        if is_paused() || (self.is_movable && catalog.paused_versions(name).any(will_succeed)) {
            PinStatus::Paused
        } else if !self.is_movable && catalog.live_versions(name).any(is_successor) {
            PinStatus::Replaced
        } else {
            PinStatus::Missing
        }
    }

    fn select_successor(
        &self,
        catalog: &Catalog,
        constraints: &RoutingConstraints,
    ) -> Option<PinStatus> {
        let mut candidates: Vec<_> = catalog
            .versions(&self.model.name)
            .filter(|(_, model)| model.can_serve() && self.is_successor(model, constraints))
            .filter(|(_, model)| !self.has_output || self.is_later(catalog, model))
            .map(|(version, model)| model.summarize(version, |_| true))
            .collect();
        version_selection::rank(&mut candidates, self.key);
        let served = candidates.into_iter().next()?;

        let model = catalog
            .models
            .get(&VersionedModel::from_card(&served.card))?;
        let digest = model.select_adapter_digest(constraints, self.key);
        let weights = WeightsId {
            version: served.version,
            tag: served.card.weights,
            adapter_digest: digest.map(str::to_owned),
        };
        Some(PinStatus::Moved(Box::new(served.card), weights))
    }

    fn is_successor(&self, model: &CatalogModel, constraints: &RoutingConstraints) -> bool {
        model.card.weights.version >= constraints.min_weights_version
            && self.is_compatible(model, constraints)
    }

    /// Excludes the weights before a running update, and those of an engine that has just started.
    fn is_later(&self, catalog: &Catalog, model: &CatalogModel) -> bool {
        let tag = model.card.weights;
        let is_trained = |worker: &CatalogWorker| worker.status().has_changed_weights();

        // With the same card, only the adapter has changed.
        model.card == *self.card
            || match catalog.weight_update(&self.model.name) {
                Some(update) => {
                    tag == update.desired().tag || tag.version > self.card.weights.version
                }
                None => model.workers.iter().any(is_trained),
            }
    }

    /// Returns whether `model` differs only in its weights, so that preprocessing stays valid.
    fn is_compatible(&self, model: &CatalogModel, constraints: &RoutingConstraints) -> bool {
        let expected = ModelCard {
            checkpoint: model.card.checkpoint.clone(),
            hash_seed: model.card.hash_seed,
            weights: model.card.weights,
            ..self.card.clone()
        };
        model.card == expected && model.has_eligible_worker(constraints)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use starling_protocol::desired_state::DesiredState;
    use starling_protocol::disagg::WorkerRole;
    use starling_protocol::status::WorkerStatus;
    use starling_protocol::weights::UpdateStage::{Failed, Loading};

    use super::*;
    use crate::client::test_harness::catalog_worker;
    use crate::tests::harness::{NEW_WEIGHTS, TestModel, rolling_update};

    fn old_card() -> ModelCard {
        TestModel::new().card
    }

    fn new_card() -> ModelCard {
        ModelCard {
            weights: NEW_WEIGHTS,
            ..old_card()
        }
    }

    fn one_worker(card: ModelCard, is_finishing: bool) -> BTreeMap<VersionedModel, CatalogModel> {
        let status = WorkerStatus {
            is_finishing,
            ..WorkerStatus::default()
        };
        let key = VersionedModel::from_card(&card);
        let model = CatalogModel {
            card,
            bundle: None,
            workers: vec![catalog_worker(0, WorkerRole::Both, status.into())],
        };
        [(key, model)].into()
    }

    /// Returns the status of a request for the old weights.
    fn status(catalog: &Catalog, has_output: bool) -> PinStatus {
        let card = old_card();
        let pin = WeightsPin {
            model: &VersionedModel::from_card(&card),
            constraints: &RoutingConstraints::default(),
            card: &card,
            key: 0,
            is_movable: !has_output,
            has_output,
            is_continuation: has_output,
        };
        pin.status(catalog)
    }

    #[test]
    fn finishing_worker_gets_continuations_while_new_requests_wait() {
        let catalog = Catalog {
            paused: one_worker(old_card(), true),
            draining: one_worker(old_card(), true),
            ..Catalog::default()
        };
        assert_eq!(status(&catalog, true), PinStatus::Draining);
        assert_eq!(status(&catalog, false), PinStatus::Paused);
    }

    #[test]
    fn request_with_a_minimum_version_waits_while_the_last_worker_loads_weights() {
        let card = new_card();
        let loading = ModelCard {
            weights: WeightsTag::UNKNOWN,
            ..new_card()
        };
        let catalog = Catalog {
            paused: one_worker(loading, false),
            ..Catalog::default()
        };
        let pin = WeightsPin {
            model: &VersionedModel::from_card(&card),
            constraints: &RoutingConstraints {
                min_weights_version: NEW_WEIGHTS.version,
                ..RoutingConstraints::default()
            },
            card: &card,
            key: 0,
            is_movable: true,
            has_output: false,
            is_continuation: false,
        };

        assert_eq!(pin.status(&catalog), PinStatus::Paused);
    }

    #[test]
    fn continuation_prefers_a_paused_worker_to_one_that_stops() {
        let catalog = Catalog {
            paused: one_worker(old_card(), false),
            draining: one_worker(old_card(), false),
            ..Catalog::default()
        };
        assert_eq!(status(&catalog, true), PinStatus::Paused);
    }

    #[test]
    fn rollout_returns_to_earlier_weights_only_in_a_rollback() {
        let card = new_card();
        for (stage, expected) in [(None, false), (Some(Loading), false), (Some(Failed), true)] {
            let mut desired = DesiredState::default();
            let update = stage.map(|stage| (card.id.clone(), rolling_update(stage)));
            desired.weights.extend(update);
            let catalog = Catalog {
                models: one_worker(old_card(), false),
                desired: desired.into(),
                ..Catalog::default()
            };
            let pin = WeightsPin {
                model: &VersionedModel::from_card(&card),
                constraints: &RoutingConstraints::default(),
                card: &card,
                key: 0,
                is_movable: true,
                has_output: true,
                is_continuation: true,
            };

            let has_moved = matches!(pin.status(&catalog), PinStatus::Moved(..));
            assert_eq!(has_moved, expected, "{stage:?}");
        }
    }

    #[test]
    fn only_a_request_without_output_follows_an_update() {
        let catalog = Catalog {
            models: one_worker(new_card(), false),
            ..Catalog::default()
        };
        assert!(
            matches!(status(&catalog, false), PinStatus::Moved(card, _) if *card == new_card())
        );
        assert_eq!(status(&catalog, true), PinStatus::Replaced);
    }
}
