//! Durable actors: keyed actors whose state is saved in an object store with conditional writes.

mod conditional_put;
mod directory;
mod files;
mod folder;
mod health;
mod index;
mod kind_store;
mod record;
mod saved_state;
mod store;
#[cfg(test)]
mod tests;
mod versioned;

use std::sync::Arc;

pub use folder::StoreFolder;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use health::StoreHealth;
use kind_store::{Address, KindStore};
use saved_state::SavedState;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::RpcError;
use starling_ids::LabelSelector;
pub use store::StateStore;
pub use versioned::StoreError;

use crate::actor::definition::Actor;
use crate::actor::persistence::Persistence;
use crate::call::codec::decode;
use crate::keyed::host::HostBuilder;
use crate::keyed::persistence::{KeyFilter, KindStorage};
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
    ///   it returns an error, the state is rolled back, at most to its last
    ///   [checkpoint](crate::ActorContext::checkpoint).
    /// - A save fails if another activation has saved in the meantime, so no acknowledged update is
    ///   overwritten. The handler's other effects are not undone.
    /// - Timers are saved and rolled back with the state.
    /// - A save fails if it would drop a field that the actor's type does not know.
    pub fn durable(self, store: &StateStore) -> Self {
        let store = store.clone();
        self.with_persistence(store.id(), move |mesh, kind| {
            let health = StoreHealth::new(move |result| mesh.report_write("actor-store", &result));
            Box::new(KindStore {
                store,
                kind: kind.into(),
                health: Arc::new(health),
            })
        })
    }

    /// Serves the requests that `is_read_only` selects at once, even while the actor handles
    /// another. Needs [`Self::durable`].
    ///
    /// Each such request runs on a new value from the constructor, with the last saved state or
    /// checkpoint. [`Actor::started`] and [`Actor::stopped`] do not run on it, and the key is not
    /// activated. The request fails if it changes the state or the timers.
    pub fn read_only(
        self,
        is_read_only: impl Fn(&A::Request) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.with_read_only(is_read_only)
    }
}

impl<A: Durable> KindStorage<A> for KindStore {
    fn open(&self, key: &str, selector: &LabelSelector) -> Box<dyn Persistence<A>> {
        let address = (key.to_owned(), selector.clone());
        Box::new(SavedState::new(self.clone(), address))
    }

    fn due_keys<'a>(&'a self, owns: &'a KeyFilter<'a>) -> BoxStream<'a, Result<Address, RpcError>> {
        self.scan_index(owns)
    }

    fn check_health(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.probe_if_in_doubt())
    }

    fn list(&self, key: Option<String>) -> BoxStream<'static, Result<ActorInfo, RpcError>> {
        self.clone().describe_all(key)
    }
}

fn decode_state<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, RpcError> {
    decode(encoded).map_err(|error| {
        RpcError::internal(format!("the state does not fit the actor's type: {error}"))
    })
}
