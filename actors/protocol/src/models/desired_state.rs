//! What operators want the cluster to serve.
//!
//! One node, the *writer*, checks and numbers every [`Change`]. The other nodes keep the state with
//! the greatest [`Revision`] that they have seen. No clock takes part.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, NodeId};

use crate::adapters::RegisteredAdapter;
use crate::weights::WeightUpdate;

/// Limit on the registered adapters.
pub const MAX_ADAPTERS: usize = 4_096;
/// Limit on the registered aliases.
pub const MAX_ALIASES: usize = 1_024;

/// Orders states. The default is that of a cluster that has had no change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Revision {
    /// Counts the writers, so that one that has been replaced cannot undo its successor's changes.
    pub term: u64,
    /// Counts the changes.
    pub counter: u64,
    /// A random number in the writer's data directory. A node without that directory is not the writer.
    pub writer_id: u64,
}

/// One step from a state to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets the writer. A promotion has a new term and ID; a renamed node keeps both.
    Writer {
        /// The writer's node.
        node: NodeId,
        /// See [`Revision::term`].
        term: u64,
        /// See [`Revision::writer_id`].
        id: u64,
    },
    /// Registers or replaces the adapter of this name, or with `None` removes it.
    Adapter(String, Option<RegisteredAdapter>),
    /// Begins a model's next update, or ends its running one.
    Weights(ModelId, Box<WeightUpdate>),
    /// Points the alias or pattern of this name at a model, or with `None` removes it.
    Alias(String, Option<ModelId>),
}

/// Why a [`Change`] does not fit the current state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Conflict {
    #[error("{MAX_ADAPTERS} adapters are registered; remove some")]
    TooManyAdapters,
    #[error("no adapter is registered as `{0}`")]
    UnknownAdapter(String),
    #[error("`model` is being updated; wait, or abort that update")]
    UpdateRunning,
    #[error("the update of `model` has changed meanwhile; check its status")]
    UpdateChanged,
    #[error("{MAX_ALIASES} aliases are registered; remove some, or use a pattern")]
    TooManyAliases,
    #[error(
        "no alias is registered as `{0}`; one from --served-model-name ends only with that setting"
    )]
    UnknownAlias(String),
    #[error("`{0}` is the name of an adapter; remove that, or choose another name")]
    NameOfAdapter(String),
    #[error("`{0}` is the name of an alias; remove that, or choose another name")]
    NameOfAlias(String),
}

/// The registered adapters and aliases, and the weight updates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// Grows with every change.
    pub revision: Revision,
    /// `None` before the first change.
    pub writer: Option<NodeId>,
    /// LoRA adapters by name.
    pub adapters: BTreeMap<String, RegisteredAdapter>,
    /// The latest weight update of each model.
    pub weights: BTreeMap<ModelId, WeightUpdate>,
    /// The model that each alias or pattern selects.
    #[serde(default)]
    pub aliases: BTreeMap<String, ModelId>,
}

impl DesiredState {
    /// Checks a change that may have been prepared from an earlier state.
    ///
    /// # Errors
    /// Returns what the change conflicts with.
    pub fn check(&self, change: &Change) -> Result<(), Conflict> {
        match change {
            Change::Writer { .. } => Ok(()),
            Change::Adapter(name, _) if self.adapters.contains_key(name) => Ok(()),
            Change::Adapter(name, None) => Err(Conflict::UnknownAdapter(name.clone())),
            Change::Adapter(name, _) if self.aliases.contains_key(name) => {
                Err(Conflict::NameOfAlias(name.clone()))
            }
            Change::Adapter(..) if self.adapters.len() < MAX_ADAPTERS => Ok(()),
            Change::Adapter(..) => Err(Conflict::TooManyAdapters),
            Change::Weights(model, update) => check_update(self.weights.get(model), update),
            Change::Alias(name, _) if self.aliases.contains_key(name) => Ok(()),
            Change::Alias(name, None) => Err(Conflict::UnknownAlias(name.clone())),
            Change::Alias(name, _) if self.adapters.contains_key(name) => {
                Err(Conflict::NameOfAdapter(name.clone()))
            }
            Change::Alias(..) if self.aliases.len() < MAX_ALIASES => Ok(()),
            Change::Alias(..) => Err(Conflict::TooManyAliases),
        }
    }

    /// Returns the state after `change`, which has passed [`Self::check`].
    #[must_use]
    pub fn with_change(&self, change: Change) -> Self {
        let mut next = self.clone();
        next.revision.counter += 1;

        match change {
            Change::Writer { node, term, id } => {
                // The lost writer may have acknowledged an abort that no other node has received.
                for update in next.weights.values_mut() {
                    if update.is_running() && term > self.revision.term {
                        *update = update.failed("the writer was replaced".to_owned());
                    }
                }

                next.writer = Some(node);
                next.revision.term = term;
                next.revision.writer_id = id;
            }
            Change::Adapter(name, Some(mut adapter)) => {
                // A replacement that forgets its tenants must not make a private adapter public.
                if let Some(replaced) = self.adapters.get(&name)
                    && adapter.tenants.is_empty()
                {
                    adapter.tenants.clone_from(&replaced.tenants);
                }
                next.adapters.insert(name, adapter);
            }
            Change::Adapter(name, None) => drop(next.adapters.remove(&name)),
            Change::Weights(model, update) => drop(next.weights.insert(model, *update)),
            Change::Alias(name, Some(model)) => drop(next.aliases.insert(name, model)),
            Change::Alias(name, None) => drop(next.aliases.remove(&name)),
        }
        next
    }
}

fn check_update(last: Option<&WeightUpdate>, update: &WeightUpdate) -> Result<(), Conflict> {
    let is_next = update.id == last.map_or(1, |last| last.id + 1);
    match last.filter(|last| last.is_running()) {
        None if is_next => Ok(()),
        Some(last) if is_next || last.target.tag != update.target.tag => {
            Err(Conflict::UpdateRunning)
        }
        Some(last) if last.id == update.id && !update.is_running() => Ok(()),
        _ => Err(Conflict::UpdateChanged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::weights::UpdateStage::{self, Complete, Failed, Loading};
    use crate::weights::Weights;

    fn register(name: &str) -> Change {
        let adapter = RegisteredAdapter {
            model: ModelId::new("m").unwrap(),
            source: "/adapter".to_owned(),
            digest: "digest".to_owned(),
            origin: NodeId::new("a").unwrap(),
            base: None,
            tenants: Default::default(),
        };
        Change::Adapter(name.to_owned(), Some(adapter))
    }

    /// `target` is the ID of the target's tag, which differs between updates that race for one `id`.
    fn update(id: u64, target: u64, stage: UpdateStage) -> Change {
        let mut update = WeightUpdate {
            id,
            stage,
            error: None,
            base: None,
            previous: Weights::default(),
            target: Weights::default(),
            is_rolling: false,
            timeout_secs: 1,
        };
        update.target.tag.id = target;
        Change::Weights(ModelId::new("m").unwrap(), Box::new(update))
    }

    fn promote(term: u64) -> Change {
        let node = NodeId::new("a").unwrap();
        Change::Writer { node, term, id: 7 }
    }

    #[test]
    fn update_that_has_ended_never_changes() {
        for end in [Failed, Complete] {
            let state = DesiredState::default().with_change(update(1, 5, end));
            for stage in [Loading, Failed, Complete] {
                let result = state.check(&update(1, 5, stage));
                assert_eq!(result, Err(Conflict::UpdateChanged), "{end} to {stage}");
            }
            assert_eq!(state.check(&update(2, 6, Loading)), Ok(()));
        }
    }

    #[test]
    fn running_update_only_ends_and_excludes_others() {
        let state = DesiredState::default().with_change(update(1, 5, Loading));

        for (change, expected) in [
            (update(1, 5, Failed), Ok(())),
            (update(1, 5, Loading), Err(Conflict::UpdateChanged)),
            (update(1, 6, Loading), Err(Conflict::UpdateRunning)),
            (update(2, 6, Loading), Err(Conflict::UpdateRunning)),
        ] {
            assert_eq!(state.check(&change), expected, "{change:?}");
        }
    }

    #[test]
    fn full_state_takes_replacements_and_removals_only() {
        let mut state = DesiredState::default().with_change(register("0"));
        let adapter = state.adapters["0"].clone();
        let names = (1..MAX_ADAPTERS).map(|index| index.to_string());
        state
            .adapters
            .extend(names.map(|name| (name, adapter.clone())));

        assert_eq!(state.check(&register("0")), Ok(()));
        assert_eq!(
            state.check(&register("new")),
            Err(Conflict::TooManyAdapters)
        );
        assert_eq!(state.check(&Change::Adapter("0".to_owned(), None)), Ok(()));
        assert!(
            state
                .check(&Change::Adapter("new".to_owned(), None))
                .is_err()
        );
    }

    #[test]
    fn aliases_are_bounded_and_share_no_name_with_an_adapter() {
        let set = |name: &str| Change::Alias(name.to_owned(), ModelId::new("m").ok());
        let mut state = DesiredState::default()
            .with_change(register("law"))
            .with_change(set("0"));
        assert_eq!(
            state.check(&set("law")),
            Err(Conflict::NameOfAdapter("law".to_owned()))
        );
        assert_eq!(
            state.check(&register("0")),
            Err(Conflict::NameOfAlias("0".to_owned()))
        );

        let model = state.aliases["0"].clone();
        let names = (1..MAX_ALIASES).map(|index| index.to_string());
        state
            .aliases
            .extend(names.map(|name| (name, model.clone())));
        assert_eq!(state.check(&set("0")), Ok(()));
        assert_eq!(state.check(&set("new")), Err(Conflict::TooManyAliases));
    }

    #[test]
    fn promotion_fails_a_running_update_and_a_rename_does_not() {
        for (stage, term, expected) in [
            (Loading, 2, Failed),
            (Loading, 1, Loading),
            (Complete, 2, Complete),
        ] {
            let state = DesiredState::default()
                .with_change(promote(1))
                .with_change(update(1, 5, stage))
                .with_change(promote(term));
            assert_eq!(state.weights.values().next().unwrap().stage, expected);
        }
    }

    #[test]
    fn new_writer_outranks_any_number_of_changes_by_the_old_one() {
        let shared = DesiredState::default().with_change(promote(1));
        let old = shared.with_change(register("a")).with_change(register("b"));

        assert!(old.revision > shared.revision);
        assert!(shared.with_change(promote(2)).revision > old.revision);
    }
}
