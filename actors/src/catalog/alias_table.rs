//! Resolves model aliases and patterns.
//!
//! A name selects, in this order: a model, an exact alias, a LoRA adapter, the longest pattern. An
//! alias that is registered in the desired state overrides the workers' claims to the same one. Of the
//! models that claim one alias, the most available one wins, and then the first by name. Gateways with
//! the same view of the cluster therefore agree.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use starling_ids::ModelId;
use starling_protocol::aliases::pattern_prefix;

use crate::catalog::snapshot::Catalog;

/// How soon a model can serve a request, best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Availability {
    Routable,
    /// Its workers are starting or stopping, or it is scaled to zero.
    Expected,
    Departed,
}

impl Availability {
    fn of(model: &ModelId, catalog: &Catalog) -> Self {
        if catalog.has_workers(model) {
            Self::Routable
        } else if catalog.announced.contains(model) || catalog.on_demand.contains(model) {
            Self::Expected
        } else {
            Self::Departed
        }
    }
}

/// The aliases that workers claim for their models.
#[derive(Debug, Default)]
pub(super) struct AliasTable {
    /// The models that claim each alias or pattern.
    claims: BTreeMap<String, BTreeSet<ModelId>>,
}

impl AliasTable {
    /// Collects the aliases that workers announce. A model without workers keeps its `previous`
    /// aliases while `is_recent`, so that they can wake it or get a retryable error.
    pub(super) fn build(
        catalog: &Catalog,
        previous: Option<&Self>,
        is_recent: impl Fn(&ModelId) -> bool,
    ) -> Self {
        let mut table = Self {
            claims: catalog.aliases.clone(),
        };

        let is_retained = |model: &&ModelId| {
            !catalog.announced.contains(*model)
                && (catalog.on_demand.contains(*model) || is_recent(model))
        };
        for (alias, models) in previous.into_iter().flat_map(|table| &table.claims) {
            for model in models.iter().filter(is_retained) {
                table.insert(alias, model);
            }
        }
        table
    }

    fn insert(&mut self, alias: &str, model: &ModelId) {
        let models = self.claims.entry(alias.to_owned()).or_default();
        models.insert(model.clone());
    }

    /// Iterates over the aliases that several models claim now, unlike in `previous`.
    pub(super) fn new_conflicts<'a>(
        &'a self,
        previous: Option<&'a Self>,
    ) -> impl Iterator<Item = (&'a String, &'a BTreeSet<ModelId>)> {
        self.claims.iter().filter(move |(alias, models)| {
            models.len() > 1 && previous.and_then(|table| table.claims.get(*alias)) != Some(*models)
        })
    }

    /// Returns the model that `name` selects as an alias. `is_recent` tells whether a model of that
    /// name has recently lost its workers.
    pub(super) fn resolve<'a>(
        &'a self,
        name: &ModelId,
        catalog: &'a Catalog,
        is_recent: impl Fn(&ModelId) -> bool,
    ) -> Option<&'a ModelId> {
        if catalog.announced.contains(name) || catalog.on_demand.contains(name) {
            return None;
        }
        if let Some(model) = catalog.desired.aliases.get(name.as_str()) {
            return Some(model);
        }
        if let Some(models) = self.claims.get(name.as_str()) {
            let availability = |model: &&ModelId| Availability::of(model, catalog);
            return models.iter().min_by_key(availability);
        }
        if catalog.adapter_parents.contains_key(name.as_str())
            || catalog.desired.adapters.contains_key(name.as_str())
            || is_recent(name)
        {
            return None;
        }

        let matching = self.effective(catalog).filter_map(|(alias, model)| {
            let prefix =
                pattern_prefix(alias).filter(|prefix| name.as_str().starts_with(prefix))?;
            Some((prefix.len(), model))
        });
        let best = matching.min_by_key(|(length, model)| {
            let availability = Availability::of(model, catalog);
            // The pattern of a retired model must not hide a shorter one that can be served.
            let has_departed = availability == Availability::Departed;
            (has_departed, Reverse(*length), availability)
        });
        best.map(|(_, model)| model)
    }

    /// Returns the exact aliases that select `model`, sorted by name.
    pub(super) fn exact_aliases(&self, model: &ModelId, catalog: &Catalog) -> Vec<ModelId> {
        self.effective(catalog)
            .filter(|(alias, target)| pattern_prefix(alias).is_none() && *target == model)
            .filter_map(|(alias, _)| ModelId::new(alias).ok())
            .filter(|alias| self.resolve(alias, catalog, |_| false) == Some(model))
            .sorted()
            .collect()
    }

    /// Iterates over the registered aliases, and the claims that none of them overrides.
    fn effective<'a>(
        &'a self,
        catalog: &'a Catalog,
    ) -> impl Iterator<Item = (&'a String, &'a ModelId)> {
        let registered = &catalog.desired.aliases;
        let claims = self.claims.iter();
        let claims = claims.filter(|(alias, _)| !registered.contains_key(*alias));
        let claims =
            claims.flat_map(|(alias, models)| models.iter().map(move |model| (alias, model)));
        registered.iter().chain(claims)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(name: &str) -> ModelId {
        ModelId::new(name).unwrap()
    }

    /// Builds a table from `(alias, model)` pairs, and a catalog that announces those models.
    fn cluster(claims: &[(&str, &str)]) -> (AliasTable, Catalog) {
        let mut table = AliasTable::default();
        let mut catalog = Catalog::default();
        for (alias, model) in claims {
            table.insert(alias, &id(model));
            catalog.announced.insert(id(model));
        }
        (table, catalog)
    }

    fn resolve<'a>(table: &'a AliasTable, catalog: &'a Catalog, name: &str) -> Option<&'a str> {
        let model = table.resolve(&id(name), catalog, |model| model.as_str() == "x-recent");
        model.map(ModelId::as_str)
    }

    #[test]
    fn exact_names_win_over_patterns_and_longer_patterns_over_shorter() {
        let (table, mut catalog) = cluster(&[
            ("x-*", "a"),
            ("x-small-*", "b"),
            ("x-small-1", "x-model"),
            ("a", "b"),
        ]);
        let parents = [id("a")].into();
        catalog.adapter_parents.insert("x-lora".into(), parents);

        for (name, model) in [
            ("x-large", Some("a")),
            ("x-small-2", Some("b")),
            ("x-small-1", Some("x-model")),
            ("x-model", None),
            ("x-lora", None),
            ("x-recent", None),
            ("a", None),
            ("y", None),
        ] {
            assert_eq!(resolve(&table, &catalog, name), model, "{name}");
        }
        assert_eq!(table.exact_aliases(&id("b"), &catalog), []);
    }

    #[test]
    fn registered_alias_overrides_the_same_claim_but_no_model_or_longer_pattern() {
        let (table, mut catalog) = cluster(&[("x", "a"), ("y*", "a"), ("y-1*", "a"), ("z", "b")]);
        let registered = ["x", "y*", "a", "*"].map(|alias| (alias.to_owned(), id("b")));
        std::sync::Arc::make_mut(&mut catalog.desired).aliases = registered.into();

        for (name, model) in [
            ("x", Some("b")),
            ("y-2", Some("b")),
            ("y-1", Some("a")),
            ("other", Some("b")),
            ("a", None),
            ("x-recent", None),
        ] {
            assert_eq!(resolve(&table, &catalog, name), model, "{name}");
        }
        assert_eq!(table.exact_aliases(&id("a"), &catalog), []);
        assert_eq!(table.exact_aliases(&id("b"), &catalog), [id("x"), id("z")]);
    }

    #[test]
    fn contested_alias_selects_the_first_model_that_still_has_workers() {
        let (table, mut catalog) = cluster(&[("x", "b"), ("x", "a"), ("y-1*", "a"), ("y*", "b")]);
        assert_eq!(table.new_conflicts(None).count(), 1);
        assert_eq!(table.new_conflicts(Some(&table)).count(), 0);
        assert_eq!(table.exact_aliases(&id("a"), &catalog), [id("x")]);
        assert_eq!(table.exact_aliases(&id("b"), &catalog), []);

        catalog.announced.remove(&id("a"));
        assert_eq!(resolve(&table, &catalog, "x"), Some("b"));
        assert_eq!(resolve(&table, &catalog, "y-1"), Some("b"));
    }

    #[test]
    fn aliases_outlive_the_workers_of_a_known_model() {
        let (previous, _) = cluster(&[("w", "live"), ("x", "zero"), ("y", "recent"), ("z", "old")]);
        let mut catalog = Catalog::default();
        catalog.announced.insert(id("live"));
        catalog.on_demand.insert(id("zero"));

        let is_recent = |model: &ModelId| model.as_str() != "old" && model.as_str() != "zero";
        let table = AliasTable::build(&catalog, Some(&previous), is_recent);
        let models = ["w", "x", "y", "z"].map(|name| resolve(&table, &catalog, name));
        assert_eq!(models, [None, Some("zero"), Some("recent"), None]);
    }
}
