//! One activation's view of its key's record.

use std::cmp::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use starling_cluster::transport::stream::RpcError;

use super::kind_store::{Address, KindStore, Stored};
use super::record::{State, dropped_field};
use super::versioned::StoreError;
use super::{Durable, OlderState, decode_state};
use crate::actor::definition::unix_time;
use crate::actor::persistence::{Operation, Persistence};
use crate::actor::reminders::Reminders;
use crate::call::codec::encode_reply;

enum LastWrite {
    Finished,
    /// Kept here rather than in a handler, whose cancellation would leave the outcome unknown.
    Running {
        /// The mutex only makes the state `Sync`.
        write: Mutex<Operation<'static, Stored>>,
        baseline: Bytes,
    },
    Failed(RpcError),
}

pub(super) struct SavedState {
    store: KindStore,
    address: Address,
    stored: Stored,
    /// The state at the last load or save, as this code encodes it.
    baseline: Bytes,
    /// A saved field that `baseline` lacks.
    unknown_field: Option<String>,
    last_write: LastWrite,
}

impl SavedState {
    pub(super) fn new(store: KindStore, address: Address) -> Self {
        Self {
            store,
            address,
            stored: Stored::default(),
            baseline: Bytes::new(),
            unknown_field: None,
            last_write: LastWrite::Finished,
        }
    }

    /// Returns whether there was anything to save.
    async fn save_changes<A: Durable>(
        &mut self,
        actor: &mut A,
        reminders: Reminders,
    ) -> Result<bool, RpcError> {
        self.finish_write().await?;
        let encoded = encode_reply(actor.state())?;
        if encoded == self.baseline && reminders == self.stored.record.reminders {
            return Ok(false);
        }

        let state = match &self.unknown_field {
            Some(_) if encoded == self.baseline => self.stored.record.state.clone(),
            Some(field) => {
                return Err(RpcError::internal(format!(
                    "saving would drop `{field}`, which this code does not know; run the newer code, or raise the schema version"
                )));
            }
            None => {
                // A state that nests too deeply could be saved, but never loaded.
                decode_state::<IgnoredAny>(&encoded)?;
                Some(State {
                    key: self.address.0.clone(),
                    schema_version: actor.schema_version(),
                    encoded: encoded.clone(),
                })
            }
        };
        self.write(state, reminders, encoded).await?;
        Ok(true)
    }

    /// No other write may be running.
    async fn write(
        &mut self,
        state: Option<State>,
        reminders: Reminders,
        baseline: Bytes,
    ) -> Result<(), RpcError> {
        let record = &self.stored.record;
        let record = record.successor(state, reminders, unix_time(), rand::random());
        let write = self.store.write(&self.address, &self.stored, record);
        self.last_write = LastWrite::Running {
            write: Mutex::new(Box::pin(write)),
            baseline,
        };
        self.finish_write().await
    }

    async fn finish_write(&mut self) -> Result<(), RpcError> {
        if let LastWrite::Running { write, baseline } = &mut self.last_write {
            self.last_write = match write.get_mut().await {
                Ok(stored) => {
                    self.stored = stored;
                    self.baseline = std::mem::take(baseline);
                    LastWrite::Finished
                }
                Err(error) => LastWrite::Failed(error),
            };
        }
        match &self.last_write {
            LastWrite::Failed(error) => Err(error.clone()),
            _ => Ok(()),
        }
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

    fn is_changed(&self, actor: &mut A) -> Result<bool, RpcError> {
        Ok(encode_reply(actor.state())? != self.baseline)
    }

    fn save<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a> {
        Box::pin(async move { self.save_changes(actor, reminders).await.map(drop) })
    }

    fn checkpoint<'a>(&'a mut self, actor: &'a mut A, reminders: Reminders) -> Operation<'a> {
        Box::pin(async move {
            if self.save_changes(actor, reminders).await? {
                return Ok(());
            }

            // `Unavailable` would invite a retry of a request that has begun.
            let message = match self.store.is_current(&self.address.0, &self.stored).await {
                Ok(true) => return Ok(()),
                Ok(false) => StoreError::Conflict.to_string(),
                Err(error) => error.message,
            };
            self.last_write = LastWrite::Failed(RpcError::internal(message));
            self.finish_write().await
        })
    }

    fn save_reminders(&mut self, reminders: Reminders) -> Operation<'_> {
        Box::pin(async move {
            // If a failed write has happened after all, this one conflicts with it.
            self.finish_write().await.ok();
            let state = self.stored.record.state.clone();
            self.write(state, reminders, self.baseline.clone()).await
        })
    }

    fn delete(&mut self) -> Operation<'_> {
        Box::pin(async move {
            self.finish_write().await?;
            self.write(None, Reminders::default(), Bytes::new()).await
        })
    }

    fn flush(&mut self) -> Operation<'_> {
        Box::pin(self.finish_write())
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
