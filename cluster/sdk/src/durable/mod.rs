//! Durable actors: keyed actors whose state is saved in an object store with conditional writes.

mod conditional_put;
mod directory;
mod store;
mod versioned;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use object_store::path::Path;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::transport::stream::RpcError;
pub use store::StateStore;
pub use versioned::StoreError;
use versioned::Version;

use crate::actor::definition::Actor;
use crate::codec::{decode, encode_reply};
use crate::keyed::host::HostBuilder;
use crate::keyed::persistence::Persistence;

/// An actor with state that survives its node; see [`HostBuilder::durable`].
pub trait Durable: Actor {
    /// Saved as MessagePack with field names, so fields with defaults can be added later.
    type State: Serialize + DeserializeOwned;

    /// Returns the part of the actor that is saved.
    fn state(&mut self) -> &mut Self::State;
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
    pub fn durable(self, store: &StateStore) -> Self {
        let store = store.clone();
        self.with_persistence(store.id(), move |kind| {
            Box::new(move |key| {
                Box::new(SavedState {
                    store: store.clone(),
                    path: store::state_path(&kind, key),
                    version: None,
                    encoded: Bytes::new(),
                })
            })
        })
    }
}

struct SavedState {
    store: StateStore,
    path: Path,
    /// `None` until the first save.
    version: Option<Version>,
    /// The state at the last load or save.
    encoded: Bytes,
}

impl<A: Durable> Persistence<A> for SavedState {
    fn load<'a>(&'a mut self, actor: &'a mut A) -> BoxFuture<'a, Result<(), RpcError>> {
        Box::pin(async move {
            if let Some((version, encoded)) =
                self.store.load(&self.path).await.map_err(read_error)?
            {
                self.version = Some(version);
                self.encoded = encoded;
                self.roll_back(actor)?;
            }
            // Encoding again gives a hash map's present order, so a read does not cause a save.
            self.encoded = encode_reply(actor.state())?;
            Ok(())
        })
    }

    fn is_current(&mut self) -> BoxFuture<'_, Result<bool, RpcError>> {
        let checked = self.store.is_current(&self.path, self.version.as_ref());
        checked.map(|result| result.map_err(read_error)).boxed()
    }

    fn save<'a>(&'a mut self, actor: &'a mut A) -> BoxFuture<'a, Result<(), RpcError>> {
        Box::pin(async move {
            let encoded = encode_reply(actor.state())?;
            if encoded == self.encoded {
                return Ok(());
            }

            let saved = self
                .store
                .save(&self.path, self.version.as_ref(), encoded.clone());
            let unsaved = |error| RpcError::internal(format!("failed to save the state: {error}"));
            self.version = Some(saved.await.map_err(unsaved)?);
            self.encoded = encoded;
            Ok(())
        })
    }

    fn roll_back(&mut self, actor: &mut A) -> Result<(), RpcError> {
        *actor.state() = decode(&self.encoded).map_err(|error| {
            RpcError::internal(format!(
                "the saved state does not fit the actor's type: {error}"
            ))
        })?;
        Ok(())
    }
}

fn read_error(error: StoreError) -> RpcError {
    RpcError::unavailable(format!("failed to read the state: {error}"))
}
