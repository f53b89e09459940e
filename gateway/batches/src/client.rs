//! A gateway's access to the files and batches of all stores, and its hosting of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use starling_sdk::{Actor, KeyedActors, KeyedHost, Mesh, SpawnError, StateStore};

use crate::batch::{Batch, BatchSpec, Endpoint, Submitter};
use crate::batch_actor::{self, BatchActor};
use crate::content::ContentWriter;
use crate::error::BatchError;
use crate::executor::LineExecutor;
use crate::host::{ExecutorGuard, Host, Limits, tenant_key};
use crate::id::{Id, StoreId};
use crate::inventory::{File, Inventory, MAX_FILE_BYTES, Purpose, Reply, Request, upload_content};

/// The kinds of a store's actors start with these, and end with its ID.
const INVENTORY_KIND: &str = "starling.files.";
const BATCH_KIND: &str = "starling.batch.";
/// Time for one operation, including the detection of a dead host.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The batches that a listing reads at once.
const MAX_CONCURRENT_READS: usize = 16;

/// The files and batches of the cluster. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Batches")]
pub struct Batches {
    mesh: Mesh,
    host: Arc<Host>,
    hosted: Arc<Mutex<Vec<Arc<HostedStore>>>>,
}

struct HostedStore {
    id: StoreId,
    store: StateStore,
    inventories: KeyedHost,
    batches: KeyedHost,
}

/// The part of a batch that its client chooses.
#[derive(Debug)]
#[expect(missing_docs, reason = "see `BatchSpec`")]
pub struct NewBatch {
    pub submitter: Submitter,
    pub endpoint: Endpoint,
    pub input_file: Id,
    pub metadata: Option<BTreeMap<String, String>>,
    pub output_lifetime_secs: u64,
}

/// Selects a page of a list.
#[derive(Debug, Clone, Copy)]
pub struct PageQuery {
    /// The entry that precedes the page.
    pub after: Option<Id>,
    /// The most entries.
    pub limit: usize,
    /// Whether the oldest entry comes first.
    pub is_ascending: bool,
}

/// A part of a list.
#[derive(Debug)]
pub struct Page<T> {
    /// In the order of the query.
    pub entries: Vec<T>,
    /// Whether another page follows.
    pub has_more: bool,
}

impl PageQuery {
    /// Sorts `entries`, and drops those up to the cursor.
    fn arrange<T>(self, entries: &mut Vec<T>, id: impl Fn(&T) -> Id) {
        entries.sort_by_key(&id);
        if self.is_ascending {
            entries.retain(|entry| self.after.is_none_or(|after| id(entry) > after));
        } else {
            entries.retain(|entry| self.after.is_none_or(|after| id(entry) < after));
            entries.reverse();
        }
    }

    fn page<T>(self, mut entries: Vec<T>) -> Page<T> {
        let has_more = entries.len() > self.limit;
        entries.truncate(self.limit);
        Page { entries, has_more }
    }
}

impl Batches {
    /// Creates a handle that hosts no store yet.
    pub fn new(mesh: &Mesh, limits: Limits) -> Self {
        Self {
            mesh: mesh.clone(),
            host: Host::new(limits),
            hosted: Arc::default(),
        }
    }

    /// Hosts the files and batches in `store`. Uploads go to the first store that is hosted.
    ///
    /// # Errors
    /// Fails if the node is leaving.
    pub async fn host(&self, store: StateStore) -> Result<(), SpawnError> {
        let id: StoreId = store.id().parse().expect("a store's ID has 16 hex digits");
        if self.hosted.lock().iter().any(|hosted| hosted.id == id) {
            return Ok(());
        }

        let shared = (store.clone(), self.host.limits.tenant_bytes);
        let new_inventory = move |_: &str| Inventory::new(shared.0.clone(), shared.1);
        let inventories = self.mesh.host(&kind(INVENTORY_KIND, id), new_inventory);
        let inventories = inventories.idle_timeout(IDLE_TIMEOUT).durable(&store);

        let host = self.host.clone();
        let shared = (store.clone(), self.actors(INVENTORY_KIND, id));
        let new_batch =
            move |_: &str| BatchActor::new(host.clone(), shared.0.clone(), shared.1.clone());
        let batches = self.mesh.host(&kind(BATCH_KIND, id), new_batch);
        let batches = batches.idle_timeout(IDLE_TIMEOUT).durable(&store);
        let batches = batches.read_only(|request| matches!(request, batch_actor::Request::Get));

        let hosted = HostedStore {
            id,
            store,
            inventories: inventories.start().await?,
            batches: batches.start().await?,
        };
        self.hosted.lock().push(Arc::new(hosted));
        Ok(())
    }

    /// Has the batches on this gateway run their lines on `executor`. They wait while there is none.
    pub fn execute_with(&self, executor: Arc<dyn LineExecutor>) -> ExecutorGuard {
        self.host.set_executor(executor)
    }

    /// Stops the batches on this gateway. Each continues on another host of its store, or on this
    /// one after a restart.
    pub async fn drain(&self) {
        let hosted = self.hosted.lock().clone();
        for hosted in hosted {
            hosted.batches.drain().await;
            hosted.inventories.drain().await;
        }
    }

    /// Begins to store a file of at most `max_bytes`.
    pub async fn upload(&self, tenant: &str, max_bytes: u64) -> Result<Upload, BatchError> {
        let hosted = self.hosted.lock().first().cloned();
        let hosted = hosted.ok_or(match self.host.limits.tenant_bytes {
            0 => BatchError::NoStore,
            _ => BatchError::Unavailable,
        })?;

        let id = Id::new(hosted.id);
        let upload = Upload {
            batches: self.clone(),
            tenant: tenant.to_owned(),
            id,
            writer: ContentWriter::new(hosted.store.clone(), upload_content(id)),
            is_stored: false,
        };
        let request = Request::BeginUpload(id, max_bytes.min(MAX_FILE_BYTES));
        self.ask(id.store, tenant, request).await?;
        Ok(upload)
    }

    /// Describes a file.
    pub async fn file(&self, tenant: &str, id: Id) -> Result<File, BatchError> {
        match self.ask(id.store, tenant, Request::GetFile(id)).await? {
            Reply::File(file) => Ok(file),
            _ => Err(BatchError::Unavailable),
        }
    }

    /// Lists the files for which `is_selected` holds, in the stores whose gateways are up.
    pub async fn files(
        &self,
        tenant: &str,
        query: PageQuery,
        is_selected: impl Fn(&File) -> bool,
    ) -> Result<Page<File>, BatchError> {
        let lists = self.stores().into_iter();
        let lists = lists.map(|store| self.ask(store, tenant, Request::ListFiles));

        let mut files = Vec::new();
        for reply in try_join_all(lists).await? {
            if let Reply::Files(found) = reply {
                files.extend(found.into_iter().filter(&is_selected));
            }
        }
        query.arrange(&mut files, |file| file.id);
        Ok(query.page(files))
    }

    /// Reads a file, a chunk at a time.
    pub fn read(
        &self,
        tenant: &str,
        file: &File,
    ) -> impl Stream<Item = Result<Bytes, BatchError>> + use<> {
        let shared = (self.clone(), tenant.to_owned());
        let id = file.id;
        stream::iter(0..file.content.num_chunks()).then(move |index| {
            let (batches, tenant) = shared.clone();
            async move {
                match batches
                    .ask(id.store, &tenant, Request::ReadFile(id, index))
                    .await?
                {
                    Reply::Chunk(bytes) => Ok(bytes),
                    _ => Err(BatchError::Unavailable),
                }
            }
        })
    }

    /// Deletes a file. The batches that read it go on.
    pub async fn delete_file(&self, tenant: &str, id: Id) -> Result<(), BatchError> {
        let request = Request::DeleteFile(id);
        self.ask(id.store, tenant, request).await.map(drop)
    }

    /// Creates a batch in the store of its input.
    pub async fn create(&self, new: NewBatch) -> Result<Batch, BatchError> {
        let id = Id::new(new.input_file.store);
        let request = Request::BeginBatch {
            batch: id,
            input: new.input_file,
        };
        let reply = self.ask(id.store, &new.submitter.tenant, request).await?;
        let Reply::Begun(input, evicted) = reply else {
            return Err(BatchError::Unavailable);
        };
        if let Some(evicted) = evicted {
            // If this fails, the batch expires.
            self.ask_batch(evicted, batch_actor::Request::Delete)
                .await
                .ok();
        }

        let spec = BatchSpec {
            id,
            submitter: new.submitter,
            endpoint: new.endpoint,
            input_file: input.id,
            metadata: new.metadata,
            output_lifetime_secs: new.output_lifetime_secs,
            input: input.content,
        };
        (self.ask_batch(id, batch_actor::Request::Create(Box::new(spec)))).await
    }

    /// Returns a batch as of its last checkpoint.
    pub async fn batch(&self, tenant: &str, id: Id) -> Result<Batch, BatchError> {
        let batch = self.ask_batch(id, batch_actor::Request::Get).await?;
        let is_own = batch.spec.submitter.tenant == tenant;
        is_own.then_some(batch).ok_or(BatchError::BatchNotFound)
    }

    /// Begins to cancel a batch.
    pub async fn cancel(&self, tenant: &str, id: Id) -> Result<Batch, BatchError> {
        let request = batch_actor::Request::Cancel(tenant.to_owned());
        self.ask_batch(id, request).await
    }

    /// Lists the batches of `tenant`, or else of all tenants, in the stores whose gateways are up.
    pub async fn batches(
        &self,
        tenant: Option<&str>,
        query: PageQuery,
    ) -> Result<Page<Batch>, BatchError> {
        let mut ids = Vec::new();
        for store in self.stores() {
            let inventories = self.actors::<Inventory>(INVENTORY_KIND, store);
            let keys = match tenant {
                Some(tenant) => vec![tenant_key(tenant)],
                None => {
                    let saved = self
                        .mesh
                        .list_actors(&kind(INVENTORY_KIND, store), None)
                        .await?;
                    saved.into_iter().map(|actor| actor.key).collect()
                }
            };
            for key in keys {
                if let Reply::Batches(found) =
                    inventories.get(key).call(&Request::ListBatches).await??
                {
                    ids.extend(found);
                }
            }
        }
        query.arrange(&mut ids, |id| *id);

        // A listed batch does not exist while it is being created, or if that was interrupted.
        let read = async |id| match self.ask_batch(id, batch_actor::Request::Get).await {
            Err(BatchError::BatchNotFound) => Ok(None),
            result => result.map(Some),
        };
        let mut batches = Vec::new();
        for ids in ids.chunks(MAX_CONCURRENT_READS) {
            if batches.len() > query.limit {
                break;
            }
            let found = try_join_all(ids.iter().map(|id| read(*id))).await?;
            batches.extend(found.into_iter().flatten());
        }
        Ok(query.page(batches))
    }

    /// Returns the stores that some node hosts.
    fn stores(&self) -> BTreeSet<StoreId> {
        let instances = self.mesh.list_instances();
        let hosts = instances.iter().filter(|instance| instance.is_callable());
        let ids = hosts.filter_map(|host| host.id.endpoint.as_str().rsplit_once(INVENTORY_KIND));
        ids.filter_map(|(_, id)| id.parse().ok()).collect()
    }

    async fn ask(
        &self,
        store: StoreId,
        tenant: &str,
        request: Request,
    ) -> Result<Reply, BatchError> {
        let inventories = self.actors::<Inventory>(INVENTORY_KIND, store);
        inventories.get(tenant_key(tenant)).call(&request).await?
    }

    async fn ask_batch(&self, id: Id, request: batch_actor::Request) -> Result<Batch, BatchError> {
        let batches = self.actors::<BatchActor>(BATCH_KIND, id.store);
        Ok(*batches.get(id).call(&request).await??)
    }

    fn actors<A: Actor>(&self, prefix: &str, store: StoreId) -> KeyedActors<A> {
        let actors = self.mesh.actors(&kind(prefix, store));
        let actors = actors.expect("the kind is a valid name");
        actors.deadline(CALL_TIMEOUT).idempotent()
    }
}

fn kind(prefix: &str, store: StoreId) -> String {
    format!("{prefix}{store}")
}

/// A file that is being stored. Dropping it frees its space.
#[derive(Debug)]
pub struct Upload {
    batches: Batches,
    tenant: String,
    id: Id,
    writer: ContentWriter,
    is_stored: bool,
}

impl Upload {
    /// Appends to the file.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), BatchError> {
        if self.writer.num_bytes() + bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(BatchError::FileTooLarge);
        }
        self.writer.push(bytes);
        let written = self.writer.write_chunks().await;
        Ok(written?)
    }

    /// Makes the file readable, for `lifetime_secs` from the start of the upload.
    pub async fn finish(mut self, name: String, lifetime_secs: u64) -> Result<File, BatchError> {
        let file = File {
            id: self.id,
            name,
            purpose: Purpose::Batch,
            expires_at: self.id.created_at() + lifetime_secs,
            content: self.writer.flush().await?,
        };
        let request = Request::EndUpload(file.clone());
        self.batches
            .ask(self.id.store, &self.tenant, request)
            .await?;
        self.is_stored = true;
        Ok(file)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let runtime = tokio::runtime::Handle::try_current();
        if let (false, Ok(runtime)) = (self.is_stored, runtime) {
            let (batches, tenant, id) = (self.batches.clone(), self.tenant.clone(), self.id);
            // If this fails, the upload expires.
            runtime.spawn(async move { batches.delete_file(&tenant, id).await.ok() });
        }
    }
}
