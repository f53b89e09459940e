//! Objects beside the actors' states, for data that is too large to be saved with every request.

use bytes::Bytes;
use futures::TryStreamExt;
use object_store::path::Path;

use super::store::StateStore;
use super::versioned::StoreError;

/// Not a valid kind, so no actor has this path.
const ROOT: &str = "Folders";
const MAX_CONCURRENT_REMOVALS: usize = 16;

/// Immutable objects in a [`StateStore`], each with a checksum. An actor keeps their names in its
/// state, and removes them itself.
#[derive(Debug, Clone)]
pub struct StoreFolder {
    store: StateStore,
    path: Path,
}

impl StateStore {
    /// Returns the folder with this name, which exists once it has an object.
    pub fn folder(&self, name: &str) -> StoreFolder {
        StoreFolder {
            store: self.clone(),
            path: Path::from_iter([ROOT, name]),
        }
    }
}

impl StoreFolder {
    /// Writes an object durably.
    ///
    /// # Errors
    /// [`StoreError::Conflict`] if the name is taken.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        let path = self.path.clone().join(name);
        self.store.save(&path, None, content).await.map(drop)
    }

    /// Reads an object.
    ///
    /// # Errors
    /// [`StoreError::Format`] if it is missing or damaged.
    pub async fn get(&self, name: &str) -> Result<Bytes, StoreError> {
        let path = self.path.clone().join(name);
        let object = self.store.load(&path).await?;
        object
            .map(|(_, content)| content)
            .ok_or(StoreError::Format(path))
    }

    /// Removes all objects.
    ///
    /// # Errors
    /// Fails if the store does. The call can be repeated.
    pub async fn remove(&self) -> Result<(), StoreError> {
        let remove = async |path: Path| self.store.remove(&path).await;
        let paths = self.store.list_paths(&self.path);
        paths
            .try_for_each_concurrent(MAX_CONCURRENT_REMOVALS, remove)
            .await?;
        // In a directory, the folder itself is left.
        self.store.remove(&self.path).await
    }
}
