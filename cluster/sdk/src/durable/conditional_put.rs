//! Compare-and-swap on a store that has conditional writes of its own, such as S3.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutPayload};

use super::versioned::{StoreFuture, StoreStream, Version, VersionedStore, if_found, write_error};

#[derive(Debug)]
pub(super) struct ConditionalPut(pub(super) Arc<dyn ObjectStore>);

impl VersionedStore for ConditionalPut {
    fn list(&self, prefix: &Path) -> StoreStream<'static, Path> {
        let objects = self.0.list(Some(prefix));
        objects.map(|object| Ok(object?.location)).boxed()
    }

    fn load<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, Option<(Version, Bytes)>> {
        Box::pin(async move {
            let Some(object) = if_found(self.0.get(path).await)? else {
                return Ok(None);
            };
            let version = Version {
                e_tag: object.meta.e_tag.clone(),
                version: object.meta.version.clone(),
            };
            Ok(Some((version, object.bytes().await?)))
        })
    }

    fn is_current<'a>(
        &'a self,
        path: &'a Path,
        version: Option<&'a Version>,
    ) -> StoreFuture<'a, bool> {
        Box::pin(async move {
            let latest = if_found(self.0.head(path).await)?;
            Ok(latest.as_ref().map(|meta| &meta.e_tag) == version.map(|version| &version.e_tag))
        })
    }

    fn save<'a>(
        &'a self,
        path: &'a Path,
        previous: Option<&'a Version>,
        payload: PutPayload,
    ) -> StoreFuture<'a, Version> {
        Box::pin(async move {
            let mode = previous.cloned().map_or(PutMode::Create, PutMode::Update);
            let written = self.0.put_opts(path, payload, mode.into()).await;
            Ok(written.map_err(write_error)?.into())
        })
    }

    fn remove<'a>(&'a self, path: &'a Path) -> StoreFuture<'a, ()> {
        Box::pin(async move { if_found(self.0.delete(path).await).map(drop) })
    }
}
