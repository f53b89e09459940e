//! Durable actors: keyed actors whose state is saved in an object store with conditional writes.

mod conditional_put;
mod directory;
mod kind_store;
mod record;
mod store;
#[cfg(test)]
mod tests;
mod versioned;

use std::cmp::Ordering;

use bytes::Bytes;
use futures::stream::BoxStream;
use kind_store::{Address, KindStore, Stored};
use record::{State, dropped_field};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
pub use store::StateStore;
pub use versioned::StoreError;

use crate::actor::definition::{Actor, unix_time};
use crate::actor::reminders::Reminders;
use crate::codec::{decode, encode_reply};
use crate::keyed::host::HostBuilder;
use crate::keyed::persistence::{KeyFilter, KindStorage, Operation, Persistence};
use crate::keyed::protocol::ActorInfo;

/// An actor with state that survives its node; see [`HostBuilder::durable`].
pub trait Durable: Actor {
    /// Saved as MessagePack with field names, so fields with defaults can be added later.
    type State: Serialize + DeserializeOwned;

    /// Returns the part of the actor that is saved.
    fn state(&mut self) -> &mut Self::State;

    /// Returns the version that is saved with the state. Raise it to remove, rename or reinterpret
    /// a field. A state of a higher version is refused.
    fn schema_version(&self) -> u32 {
        0
    }

    /// Converts a state of a lower version. By default, fields that no longer exist are dropped.
    fn migrate(&mut self, older: OlderState<'_>) -> Result<Self::State, RpcError> {
        older.decode()
    }
}

/// A saved state for [`Durable::migrate`].
#[derive(Debug, Clone, Copy)]
pub struct OlderState<'a> {
    /// The schema version of the code that saved the state.
    pub version: u32,
    encoded: &'a [u8],
}

impl OlderState<'_> {
    /// Decodes the state as the type that it had in its version.
    pub fn decode<T: DeserializeOwned>(self) -> Result<T, RpcError> {
        decode_state(self.encoded)
    }
}

impl<A: Durable> HostBuilder<A> {
    /// Keeps each actor's state in `store`, which all hosts of the kind must share.
    ///
    /// - Saved state replaces the constructor's before [`Actor::started`] runs.
    /// - Before each request, the host checks that its copy is the latest.
    /// - If the handler returns `Ok`, a changed state is saved before the caller gets the reply. If
    ///   it returns an error, the state is rolled back.
    /// - A save fails if another activation has saved in the meantime, so no acknowledged update is
    ///   overwritten. The handler's other effects are not undone.
    /// - Timers are saved and rolled back with the state.
    /// - A save fails if it would drop a field that the actor's type does not know.
    pub fn durable(self, store: &StateStore) -> Self {
        let store = store.clone();
        self.with_persistence(store.id(), move |kind| {
            let kind = kind.into();
            Box::new(KindStore { store, kind })
        })
    }
}

impl<A: Durable> KindStorage<A> for KindStore {
    fn open(&self, key: &str, selector: &LabelSelector) -> Box<dyn Persistence<A>> {
        Box::new(SavedState {
            store: self.clone(),
            address: (key.to_owned(), selector.clone()),
            stored: Stored::default(),
            baseline: Bytes::new(),
            unknown_field: None,
        })
    }

    fn due_keys<'a>(&'a self, owns: &'a KeyFilter<'a>) -> BoxStream<'a, Result<Address, RpcError>> {
        self.scan_index(owns)
    }

    fn list(&self, key: Option<String>) -> BoxStream<'static, Result<ActorInfo, RpcError>> {
        self.clone().describe_all(key)
    }
}

struct SavedState {
    store: KindStore,
    address: Address,
    stored: Stored,
    /// The state at the last load or save, as this code encodes it.
    baseline: Bytes,
    /// A saved field that `baseline` lacks.
    unknown_field: Option<String>,
}

impl SavedState {
    async fn write(&mut self, state: Option<State>, reminders: Reminders) -> Result<(), RpcError> {
        let stored = &mut self.stored;
        let record = stored
            .record
            .successor(state, reminders, unix_time(), rand::random());
        self.store.write(&self.address, stored, record).await
    }
}

impl<A: Durable> Persistence<A> for SavedState {
    fn load<'a>(&'a mut self, actor: &'a mut A) -> Operation<'a> {
        Box::pin(async move {
            self.stored = self.store.load(&self.address.0).await?;
            let saved = self.stored.record.state.as_ref();
            if let Some(saved) = saved {
                *actor.state() = restore(actor, saved)?;
            }

            // Encoding again gives a hash map's present order, so a read does not cause a save.
            self.baseline = encode_reply(actor.state())?;
            self.unknown_field = saved
                .filter(|saved| saved.schema_version == actor.schema_version())
                .and_then(|saved| dropped_field(&saved.encoded, &self.baseline));
            Ok(())
        })
    }

    fn reminders(&self) -> &Reminders {
        &self.stored.record.reminders
    }

    fn is_current(&mut self) -> Operation<'_, bool> {
        Box::pin(self.store.is_current(&self.address.0, &self.stored))
    }

    fn save<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a> {
        Box::pin(async move {
            let encoded = encode_reply(actor.state())?;
            if encoded == self.baseline && reminders == self.stored.record.reminders {
                return Ok(());
            }

            if let Some(field) = &self.unknown_field {
                if encoded == self.baseline {
                    return Persistence::<A>::save_reminders(self, reminders).await;
                }
                return Err(RpcError::internal(format!(
                    "saving would drop `{field}`, which this code does not know; run the newer code, or raise the schema version"
                )));
            }
            // A state that nests too deeply could be saved, but never loaded.
            decode_state::<IgnoredAny>(&encoded)?;

            let state = State {
                key: self.address.0.clone(),
                schema_version: actor.schema_version(),
                encoded: encoded.clone(),
            };
            self.write(Some(state), reminders).await?;
            self.baseline = encoded;
            Ok(())
        })
    }

    fn save_reminders(&mut self, reminders: Reminders) -> Operation<'_> {
        Box::pin(self.write(self.stored.record.state.clone(), reminders))
    }

    fn delete(&mut self) -> Operation<'_> {
        Box::pin(self.write(None, Reminders::default()))
    }

    fn roll_back(&mut self, actor: &mut A) -> Result<(), RpcError> {
        *actor.state() = decode_state(&self.baseline)?;
        self.baseline = encode_reply(actor.state())?;
        Ok(())
    }
}

fn restore<A: Durable>(actor: &mut A, saved: &State) -> Result<A::State, RpcError> {
    let version = saved.schema_version;
    let supported = actor.schema_version();
    let encoded = &saved.encoded;
    match version.cmp(&supported) {
        Ordering::Equal => decode_state(encoded),
        Ordering::Less => actor.migrate(OlderState { version, encoded }),
        Ordering::Greater => Err(RpcError::internal(format!(
            "the state has schema version {version}, but this code has {supported}; run the newer code"
        ))),
    }
}

fn decode_state<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, RpcError> {
    decode(encoded).map_err(|error| {
        RpcError::internal(format!("the state does not fit the actor's type: {error}"))
    })
}
