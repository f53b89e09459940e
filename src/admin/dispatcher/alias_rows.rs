//! The rows of `starling aliases`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_actors::catalog::cache::CatalogCache;
use starling_ids::ModelId;

/// An alias or a pattern, and a model for which it is set.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AliasRow {
    pub(crate) name: String,
    pub(crate) model: ModelId,
    pub(crate) source: AliasSource,
    pub(crate) state: AliasState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum AliasSource {
    /// `starling aliases set`.
    Registered,
    /// A worker's `--served-model-name`, or its engine's.
    Worker,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub(crate) enum AliasState {
    Active,
    /// A model or another alias has the same name, and takes precedence.
    Overridden,
    /// The model has no workers, and none start on demand.
    Unserved,
}

/// Lists all aliases by name.
pub(super) fn list(cache: &Arc<CatalogCache>) -> Vec<AliasRow> {
    let catalog = cache.catalog();
    let registered = &catalog.desired.aliases;

    let to_row = |name: &String, model: &ModelId, source| {
        // A pattern's own text resolves as an exact alias does.
        let selected = ModelId::new(name)
            .ok()
            .and_then(|id| cache.resolve_alias(&id));
        let is_replaced = source == AliasSource::Worker && registered.contains_key(name);
        let state = if is_replaced || selected.as_ref() != Some(model) {
            AliasState::Overridden
        } else if catalog.announced.contains(model) || catalog.on_demand.contains(model) {
            AliasState::Active
        } else {
            AliasState::Unserved
        };
        AliasRow {
            name: name.clone(),
            model: model.clone(),
            source,
            state,
        }
    };

    let mut rows = Vec::new();
    for (name, model) in registered {
        rows.push(to_row(name, model, AliasSource::Registered));
    }
    for (name, models) in &catalog.aliases {
        rows.extend(
            models
                .iter()
                .map(|model| to_row(name, model, AliasSource::Worker)),
        );
    }
    rows.sort_by(|a, b| a.name.cmp(&b.name));
    rows
}
