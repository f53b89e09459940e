//! Tests for saved states and the reminder index, on a store in memory.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use object_store::memory::InMemory;
use object_store::path::Path;
use serde::Deserialize;
use starling_golden::json;

use super::record::Record;
use super::store::state_path;
use super::*;
use crate::actor::definition::ActorContext;
use crate::actor::reminders::{Reminder, Timer};

const KIND: &str = "account";
const KEY: &str = "k";
const HOUR: Duration = Duration::from_secs(3_600);

#[derive(Default, Serialize, Deserialize)]
struct Account<const VERSION: u32> {
    balance: u64,
}

impl<const VERSION: u32> Actor for Account<VERSION> {
    type Request = ();
    type Reply = ();

    async fn handle(&mut self, (): (), _: &mut ActorContext<Self>) -> Result<(), RpcError> {
        Ok(())
    }
}

impl Durable for Account<0> {
    type State = Self;

    fn state(&mut self) -> &mut Self {
        self
    }
}

impl Durable for Account<1> {
    type State = Self;

    fn state(&mut self) -> &mut Self {
        self
    }

    fn schema_version(&self) -> u32 {
        1
    }
}

/// An actor with its view of the store.
struct Loaded<A> {
    actor: A,
    saved: Box<dyn Persistence<A>>,
}

impl<A: Durable + Default> Loaded<A> {
    async fn new(store: &KindStore) -> Result<Self, RpcError> {
        let mut actor = A::default();
        let mut saved = KindStorage::<A>::open(store, KEY, &LabelSelector::default());
        saved.load(&mut actor).await?;
        Ok(Self { actor, saved })
    }

    async fn save(&mut self, due: Option<Duration>) -> Result<(), RpcError> {
        self.saved.save(&mut self.actor, reminders(due)).await
    }
}

async fn empty_store() -> KindStore {
    KindStore {
        store: StateStore::new(Arc::new(InMemory::new())).await.unwrap(),
        kind: KIND.into(),
    }
}

/// Returns a store whose record for [`KEY`] claims to belong to `key`, and has an unknown field.
async fn store_with_email(key: &str) -> KindStore {
    let store = empty_store().await;
    let state = State {
        key: key.to_owned(),
        schema_version: 0,
        encoded: encode_reply(&json!({"balance": 5, "email": "a"})).unwrap(),
    };
    let record = Record {
        state: Some(state),
        ..Record::default()
    };

    let encoded = encode_reply(&record).unwrap();
    store
        .store
        .save(&state_path(KIND, KEY), None, encoded)
        .await
        .unwrap();
    store
}

async fn load(store: &KindStore) -> Loaded<Account<0>> {
    Loaded::new(store).await.unwrap()
}

fn reminders(due: Option<Duration>) -> Reminders {
    let mut reminders = Reminders::default();
    if let Some(due) = due {
        reminders.insert(Reminder {
            timer: Timer::named("t"),
            due,
            request: Bytes::new(),
            origin: None,
            failures: 0,
        });
    }
    reminders
}

/// Returns the number of keys that a host would activate.
async fn scan(store: &KindStore, is_owner: bool) -> usize {
    let owns = move |_: &str, _: &LabelSelector| is_owner;
    let due = KindStorage::<Account<0>>::due_keys(store, &owns);
    due.try_collect::<Vec<_>>().await.unwrap().len()
}

async fn num_entries(store: &KindStore) -> usize {
    let index = Path::from("Reminders/account");
    store.store.list(&index).await.unwrap().len()
}

/// Leaves the index entry of a first write whose record has not arrived.
async fn interrupt_write(store: &KindStore, due: Duration) {
    let path = Path::from(format!("Reminders/account/{}-1-7", due.as_secs()));
    let address = encode_reply(&(KEY, LabelSelector::default())).unwrap();
    store.store.put_immutable(&path, address).await.unwrap();
}

#[tokio::test]
async fn only_a_change_is_saved_and_makes_other_activations_stale() {
    let store = empty_store().await;
    let mut writer = load(&store).await;

    for (balance, due, is_changed) in [
        (0, None, false),
        (1, None, true),
        (1, Some(HOUR), true),
        (1, Some(HOUR), false),
    ] {
        let mut other = load(&store).await;
        writer.actor.balance = balance;
        writer.save(due).await.unwrap();
        assert_eq!(other.saved.is_current().await.unwrap(), !is_changed);

        let reader = load(&store).await;
        assert_eq!(reader.actor.balance, balance);
        assert_eq!(*reader.saved.reminders(), reminders(due));
    }
}

#[tokio::test]
async fn rollback_restores_the_last_save() {
    let mut account = load(&empty_store().await).await;
    account.actor.balance = 1;
    account.save(None).await.unwrap();

    account.actor.balance = 2;
    account.saved.roll_back(&mut account.actor).unwrap();
    assert_eq!(account.actor.balance, 1);
}

#[tokio::test]
async fn unknown_field_allows_a_reminder_but_no_change_of_the_state() {
    let store = store_with_email(KEY).await;
    load(&store).await.save(Some(HOUR)).await.unwrap();

    let mut account = load(&store).await;
    assert_eq!(account.saved.reminders().len(), 1);
    account.actor.balance += 1;
    let error = account.save(None).await.unwrap_err();
    assert!(error.message.contains("state.email"), "{error}");
}

#[tokio::test]
async fn higher_schema_version_may_drop_a_field_and_locks_older_code_out() {
    let store = store_with_email(KEY).await;
    let mut newer = Loaded::<Account<1>>::new(&store).await.unwrap();
    assert_eq!(newer.actor.balance, 5);
    newer.actor.balance += 1;
    newer.save(None).await.unwrap();

    let error = Loaded::<Account<0>>::new(&store).await.err().unwrap();
    assert!(error.message.contains("schema version 1"), "{error}");
}

#[tokio::test]
async fn state_of_another_key_is_refused() {
    assert!(store_with_email("other").await.load(KEY).await.is_err());
}

#[tokio::test]
async fn deletion_erases_everything_and_fences_an_older_activation() {
    let store = empty_store().await;
    let list = async || {
        let actors = KindStorage::<Account<0>>::list(&store, None);
        actors.try_collect::<Vec<_>>().await.unwrap()
    };
    let mut older = load(&store).await;
    let mut account = load(&store).await;

    account.save(Some(HOUR)).await.unwrap();
    let listed = ActorInfo {
        key: KEY.to_owned(),
        state_bytes: Some(10),
        next_reminder: Some(HOUR.as_secs()),
        ..ActorInfo::default()
    };
    assert_eq!(list().await, [listed]);

    account.saved.delete().await.unwrap();
    older.actor.balance = 1;
    older.save(None).await.unwrap_err();
    assert_eq!(list().await, []);
    assert_eq!(num_entries(&store).await, 0);
}

#[tokio::test]
async fn scan_finds_a_reminder_only_on_its_owner_and_when_it_is_near() {
    let store = empty_store().await;
    let mut account = load(&store).await;
    let now = unix_time();

    for (due, found) in [(now + HOUR, 0), (now, 1), (now, 1)] {
        account.actor.balance += 1;
        account.save(Some(due)).await.unwrap();

        assert_eq!(num_entries(&store).await, 1);
        assert_eq!(scan(&store, false).await, 0);
        assert_eq!(scan(&store, true).await, found);
    }
}

#[tokio::test]
async fn scan_leaves_the_entry_of_a_write_in_progress() {
    let store = empty_store().await;
    let mut writer = load(&store).await;
    interrupt_write(&store, unix_time()).await;

    assert_eq!(scan(&store, true).await, 0);
    assert_eq!(num_entries(&store).await, 1);
    assert!(writer.saved.is_current().await.unwrap());
}

#[tokio::test]
async fn scan_fences_an_abandoned_write_before_it_removes_the_entry() {
    let store = empty_store().await;
    let mut writer = load(&store).await;
    interrupt_write(&store, Duration::ZERO).await;

    for remaining in [1, 0] {
        assert_eq!(scan(&store, true).await, 0);
        assert!(!writer.saved.is_current().await.unwrap());
        assert_eq!(num_entries(&store).await, remaining);
    }
}
