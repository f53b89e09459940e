//! The durable actor that lists one tenant's files and batches in one store.
//!
//! **Owns** the files: their descriptions, their share of the tenant's space, and the removal of
//! their chunks. A file is registered before its first chunk is written, so an interrupted upload
//! leaves nothing behind. A deleted file's chunks stay until its batches have ended.
//!
//! **Messages** are [`Request`]s. All are idempotent.
//!
//! **Bounds:** [`MAX_ENTRIES`] files, as many batches, and [`Limits::tenant_bytes`](crate::Limits).
//! Results are always taken, so they exceed the space by what batches write before they learn of it.
//!
//! **A restart loses** nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, Durable, RpcError, StateStore, Timer};

use crate::batch::COMPLETION_WINDOW_SECS;
use crate::content::Content;
use crate::error::BatchError;
use crate::id::Id;
use crate::unix_secs;

/// The largest upload, as in OpenAI's API.
pub const MAX_FILE_BYTES: u64 = 200 << 20;
/// The time for which a file or an ended batch is kept, unless the client asks for less.
pub const MAX_LIFETIME_SECS: u64 = 30 * 24 * 3_600;
/// Bounds the state, which is encoded after every request.
pub(crate) const MAX_ENTRIES: usize = 10_000;
/// Each unfinished batch saves its state every few seconds, even while it waits.
pub(crate) const MAX_UNFINISHED_BATCHES: usize = 256;
/// An upload that has not ended by then has lost its gateway.
const UPLOAD_LIFETIME_SECS: u64 = 2 * 3_600;

/// What a file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
pub enum Purpose {
    /// The input of batches.
    Batch,
    /// The results of a batch.
    BatchOutput,
}

/// A stored file.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// The file.
    pub id: Id,
    /// The client's name for it.
    #[debug(skip)]
    pub name: String,
    /// What it is for.
    pub purpose: Purpose,
    /// When it is deleted, in seconds since the Unix epoch.
    pub expires_at: u64,
    pub(crate) content: Content,
}

impl File {
    /// Returns the size.
    pub fn num_bytes(&self) -> u64 {
        self.content.num_bytes
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Reserves space for an upload of at most this many bytes.
    BeginUpload(Id, u64),
    EndUpload(File),
    GetFile(Id),
    ListFiles,
    /// Reads the chunk at this index.
    ReadFile(Id, usize),
    /// Also gives up an upload.
    DeleteFile(Id),
    /// Registers a batch, and returns its input.
    BeginBatch {
        batch: Id,
        input: Id,
    },
    /// Notes the size of a batch's results so far, and fails if no space is left.
    CountResults(Id, u64),
    /// Adds the files with a batch's results.
    EndBatch(Id, Vec<File>),
    ListBatches,
    /// Removes what has expired or was deleted.
    Sweep,
}

#[derive(derive_more::Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Done,
    HasSpace,
    File(File),
    /// A new batch's input, and the ended batch whose place it has taken.
    Begun(File, Option<Id>),
    Files(Vec<File>),
    Chunk(#[debug(skip)] Bytes),
    Batches(Vec<Id>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum FileState {
    /// With the bytes that are reserved.
    Uploading(u64),
    Stored,
    Deleted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct BatchEntry {
    /// `None` once the batch has ended.
    input: Option<Id>,
    /// The results that are not yet a file.
    result_bytes: u64,
    expires_at: u64,
}

/// The saved state. Its methods perform no I/O.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entries {
    files: BTreeMap<Id, (FileState, File)>,
    batches: BTreeMap<Id, BatchEntry>,
}

impl Entries {
    fn begin_upload(
        &mut self,
        id: Id,
        size: u64,
        max_bytes: u64,
        now: u64,
    ) -> Result<(), BatchError> {
        if self.files.contains_key(&id) {
            return Ok(());
        }
        if self.files.len() >= MAX_ENTRIES {
            return Err(BatchError::TooManyFiles);
        }
        self.check_space(size, max_bytes)?;

        let file = File {
            id,
            name: String::new(),
            purpose: Purpose::Batch,
            expires_at: now + UPLOAD_LIFETIME_SECS,
            content: upload_content(id),
        };
        self.files.insert(id, (FileState::Uploading(size), file));
        Ok(())
    }

    fn end_upload(&mut self, file: File) -> Result<(), BatchError> {
        let entry = self.files.get_mut(&file.id);
        let entry = entry.filter(|(state, _)| *state != FileState::Deleted);
        *entry.ok_or(BatchError::Unavailable)? = (FileState::Stored, file);
        Ok(())
    }

    fn check_space(&self, added: u64, max_bytes: u64) -> Result<(), BatchError> {
        let sizes = self.files.values().map(|(state, file)| match state {
            FileState::Uploading(reserved) => *reserved,
            FileState::Stored | FileState::Deleted => file.num_bytes(),
        });
        let results = self.batches.values().map(|entry| entry.result_bytes);
        match sizes.chain(results).sum::<u64>() + added <= max_bytes {
            true => Ok(()),
            false => Err(BatchError::StoreFull(max_bytes)),
        }
    }

    fn files(&self, now: u64) -> impl Iterator<Item = &File> {
        let entries = self.files.values();
        entries.filter_map(move |entry| if_readable(entry, now))
    }

    fn file(&self, id: Id, now: u64) -> Result<&File, BatchError> {
        let file = self
            .files
            .get(&id)
            .and_then(|entry| if_readable(entry, now));
        file.ok_or(BatchError::FileNotFound)
    }

    fn delete_file(&mut self, id: Id, now: u64) -> Result<(), BatchError> {
        let entry = self.files.get_mut(&id);
        let entry =
            entry.filter(|(state, file)| *state != FileState::Deleted && now < file.expires_at);
        let (state, file) = entry.ok_or(BatchError::FileNotFound)?;
        *state = FileState::Deleted;
        file.expires_at = now;
        Ok(())
    }

    fn begin_batch(
        &mut self,
        id: Id,
        input: Id,
        max_bytes: u64,
        now: u64,
    ) -> Result<(File, Option<Id>), BatchError> {
        let file = self.file(input, now)?.clone();
        if file.purpose != Purpose::Batch {
            return Err(BatchError::NotAnInput);
        }
        if self.batches.contains_key(&id) {
            return Ok((file, None));
        }

        // An older entry is that of a batch whose creation was interrupted, or that is about to expire.
        let is_unfinished = |(id, entry): &(&Id, &BatchEntry)| {
            entry.input.is_some() && now < id.created_at() + COMPLETION_WINDOW_SECS
        };
        if self.batches.iter().filter(is_unfinished).count() >= MAX_UNFINISHED_BATCHES {
            return Err(BatchError::TooManyBatches);
        }
        if self.files.len() >= MAX_ENTRIES {
            return Err(BatchError::TooManyFiles);
        }
        self.check_space(0, max_bytes)?;

        // The API cannot delete a batch, so the oldest is evicted.
        let oldest = self.batches.iter().find(|(_, entry)| entry.input.is_none());
        let evicted = oldest
            .filter(|_| self.batches.len() >= MAX_ENTRIES)
            .map(|(id, _)| *id);
        if let Some(evicted) = evicted {
            self.batches.remove(&evicted);
        }
        let entry = BatchEntry {
            input: Some(input),
            result_bytes: 0,
            expires_at: now + COMPLETION_WINDOW_SECS + MAX_LIFETIME_SECS,
        };
        self.batches.insert(id, entry);
        Ok((file, evicted))
    }

    fn count_results(&mut self, id: Id, num_bytes: u64, max_bytes: u64) -> Result<(), BatchError> {
        if let Some(entry) = self
            .batches
            .get_mut(&id)
            .filter(|entry| entry.input.is_some())
        {
            entry.result_bytes = num_bytes;
        }
        self.check_space(0, max_bytes)
    }

    fn end_batch(&mut self, id: Id, results: Vec<File>, now: u64) {
        let ended = BatchEntry {
            input: None,
            result_bytes: 0,
            expires_at: now + MAX_LIFETIME_SECS,
        };
        if (self.batches.insert(id, ended)).is_some_and(|entry| entry.input.is_none()) {
            return;
        }

        for mut file in results {
            // An empty file may still have the chunks of a replaced writer, which a sweep removes.
            if file.num_bytes() == 0 {
                file.expires_at = now;
            }
            self.files.insert(file.id, (FileState::Stored, file));
        }
    }

    /// Iterates over the files that no unfinished batch reads.
    fn unused_files(&self) -> impl Iterator<Item = &File> {
        let inputs = Vec::from_iter(self.batches.values().filter_map(|entry| entry.input));
        let files = self.files.values().map(|(_, file)| file);
        files.filter(move |file| !inputs.contains(&file.id))
    }

    fn next_sweep(&self) -> Option<u64> {
        let files = self.unused_files().map(|file| file.expires_at);
        let batches = self.batches.values().map(|entry| entry.expires_at);
        files.chain(batches).min()
    }
}

fn if_readable((state, file): &(FileState, File), now: u64) -> Option<&File> {
    (*state == FileState::Stored && now < file.expires_at).then_some(file)
}

/// Returns the content with which the upload `id` starts.
pub(crate) fn upload_content(id: Id) -> Content {
    Content::empty(id.to_string())
}

#[derive(Debug)]
pub(crate) struct Inventory {
    store: StateStore,
    max_bytes: u64,
    entries: Entries,
}

impl Inventory {
    pub(crate) fn new(store: StateStore, max_bytes: u64) -> Self {
        Self {
            store,
            max_bytes,
            entries: Entries::default(),
        }
    }

    async fn apply(&mut self, request: Request, now: u64) -> Result<Reply, BatchError> {
        let entries = &mut self.entries;
        match request {
            Request::BeginUpload(id, size) => {
                entries.begin_upload(id, size, self.max_bytes, now)?
            }
            Request::EndUpload(file) => entries.end_upload(file)?,
            Request::GetFile(id) => return Ok(Reply::File(entries.file(id, now)?.clone())),
            Request::ListFiles => return Ok(Reply::Files(entries.files(now).cloned().collect())),
            Request::ReadFile(id, index) => {
                let content = &entries.file(id, now)?.content;
                return Ok(Reply::Chunk(content.read(&self.store, index).await?));
            }
            Request::DeleteFile(id) => entries.delete_file(id, now)?,
            Request::BeginBatch { batch, input } => {
                let (file, evicted) = entries.begin_batch(batch, input, self.max_bytes, now)?;
                return Ok(Reply::Begun(file, evicted));
            }
            Request::CountResults(id, size) => {
                return entries
                    .count_results(id, size, self.max_bytes)
                    .map(|()| Reply::HasSpace);
            }
            Request::EndBatch(id, results) => entries.end_batch(id, results, now),
            Request::ListBatches => {
                return Ok(Reply::Batches(entries.batches.keys().copied().collect()));
            }
            Request::Sweep => self.sweep(now).await?,
        }
        Ok(Reply::Done)
    }

    /// Removes one file at a time, so that requests are answered in between.
    async fn sweep(&mut self, now: u64) -> Result<(), BatchError> {
        (self.entries.batches).retain(|_, entry| now < entry.expires_at);

        let expired = self
            .entries
            .unused_files()
            .find(|file| file.expires_at <= now);
        if let Some(file) = expired.cloned() {
            file.content.remove(&self.store).await?;
            self.entries.files.remove(&file.id);
        }
        Ok(())
    }
}

impl Actor for Inventory {
    type Request = Request;
    type Reply = Result<Reply, BatchError>;

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<Self::Reply, RpcError> {
        let now = unix_secs();
        let is_sweep = matches!(request, Request::Sweep);
        let reply = self.apply(request, now).await;

        match (&reply, self.entries.next_sweep()) {
            // An error makes the runtime deliver the reminder again, with a backoff.
            (Err(error), _) if is_sweep => return Err(RpcError::internal(error.to_string())),
            (Ok(Reply::Done | Reply::Begun(..)), Some(at)) => {
                let delay = Duration::from_secs(at.saturating_sub(now));
                context.set_timer(Timer::named("sweep"), delay, Request::Sweep)?;
            }
            (_, None) if is_sweep => context.delete(),
            _ => {}
        }
        Ok(reply)
    }
}

impl Durable for Inventory {
    type State = Entries;

    fn state(&mut self) -> &mut Entries {
        &mut self.entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::new_id;

    const SPACE: u64 = 100;

    fn upload(entries: &mut Entries, size: u64, now: u64) -> Result<Id, BatchError> {
        let id = new_id();
        entries.begin_upload(id, size, SPACE, now)?;
        let mut file = entries.files[&id].1.clone();
        file.content.num_bytes = size;
        file.expires_at = now + MAX_LIFETIME_SECS;
        entries.end_upload(file).map(|()| id)
    }

    #[test]
    fn uploads_in_progress_count_toward_the_space_and_are_not_listed() {
        let mut entries = Entries::default();
        let unfinished = new_id();
        entries.begin_upload(unfinished, 60, SPACE, 0).unwrap();

        assert_eq!(
            upload(&mut entries, 41, 0),
            Err(BatchError::StoreFull(SPACE))
        );
        let stored = upload(&mut entries, 40, 0).unwrap();
        assert_eq!(
            Vec::from_iter(entries.files(0).map(|file| file.id)),
            [stored]
        );
        assert_eq!(entries.next_sweep(), Some(UPLOAD_LIFETIME_SECS));
    }

    #[test]
    fn deleted_input_is_kept_until_its_batch_has_ended() {
        let mut entries = Entries::default();
        let now = unix_secs();
        let input = upload(&mut entries, 10, now).unwrap();
        let batch = new_id();
        entries.begin_batch(batch, input, SPACE, now).unwrap();

        entries.delete_file(input, now).unwrap();
        assert_eq!(entries.file(input, now), Err(BatchError::FileNotFound));
        assert_eq!(entries.unused_files().count(), 0);

        entries.end_batch(batch, Vec::new(), now);
        assert_eq!(entries.next_sweep(), Some(now));
    }

    #[test]
    fn repeated_end_of_a_batch_does_not_bring_back_a_deleted_result() {
        let mut entries = Entries::default();
        let now = unix_secs();
        let input = upload(&mut entries, 10, now).unwrap();
        let batch = new_id();
        let (mut result, _) = entries.begin_batch(batch, input, SPACE, now).unwrap();
        result.id = new_id();

        entries.end_batch(batch, vec![result.clone()], now);
        entries.delete_file(result.id, now).unwrap();
        entries.end_batch(batch, vec![result.clone()], now);
        assert_eq!(entries.file(result.id, now), Err(BatchError::FileNotFound));
    }

    #[test]
    fn results_of_running_batches_count_toward_the_space() {
        let mut entries = Entries::default();
        let now = unix_secs();
        let input = upload(&mut entries, 10, now).unwrap();
        let [first, second] = [new_id(), new_id()];
        for batch in [first, second] {
            entries.begin_batch(batch, input, SPACE, now).unwrap();
        }

        let full = Err(BatchError::StoreFull(SPACE));
        assert_eq!(entries.count_results(first, 50, SPACE), Ok(()));
        assert_eq!(entries.count_results(second, 41, SPACE), full);
        assert_eq!(entries.count_results(first, 50, SPACE), full);
    }

    #[test]
    fn unfinished_batches_are_limited() {
        let mut entries = Entries::default();
        let now = unix_secs();
        let input = upload(&mut entries, 10, now).unwrap();
        let mut begin = || entries.begin_batch(new_id(), input, SPACE, now).map(drop);

        (0..MAX_UNFINISHED_BATCHES).for_each(|_| begin().unwrap());
        assert_eq!(begin(), Err(BatchError::TooManyBatches));
    }
}
