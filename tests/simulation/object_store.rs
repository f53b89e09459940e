//! An object store in memory, with latency and outages.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use parking_lot::Mutex;
use starling::object_store::memory::InMemory;
use starling::object_store::path::Path;
use starling::object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use tokio::time::sleep;

use crate::scenario::random_ms;

#[derive(Debug, Default, derive_more::Display)]
#[display("FaultyStore")]
pub(crate) struct FaultyStore {
    objects: InMemory,
    outage_end: Mutex<Option<Instant>>,
}

impl FaultyStore {
    /// Loses most requests and replies for `duration`, so a failed write may have happened.
    pub(crate) async fn fail_for(&self, duration: Duration) {
        *self.outage_end.lock() = Some(Instant::now() + duration);
        sleep(duration).await;
    }

    fn deliver(&self) -> Result<()> {
        if *self.outage_end.lock() > Some(Instant::now()) && rand::random_bool(0.6) {
            return Err(Error::Generic {
                store: "FaultyStore",
                source: "outage".into(),
            });
        }
        Ok(())
    }

    async fn call<T>(&self, operation: impl Future<Output = Result<T>>) -> Result<T> {
        sleep(random_ms(1..30)).await;
        self.deliver()?;
        let result = operation.await;

        sleep(random_ms(1..30)).await;
        self.deliver().and(result)
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.call(self.objects.put_opts(path, payload, options))
            .await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.call(self.objects.put_multipart_opts(path, options))
            .await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.call(self.objects.get_opts(path, options)).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        match self.deliver() {
            Ok(()) => self.objects.delete_stream(paths),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.deliver() {
            Ok(()) => self.objects.list(prefix),
            Err(error) => stream::iter([Err(error)]).boxed(),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call(self.objects.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.call(self.objects.copy_opts(from, to, options)).await
    }
}
