//! Tests for saved states and the reminder index, in memory and in a directory.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use serde::Deserialize;
use starling_golden::json;

use super::record::{IndexEntry, Record, State};
use super::store::state_path;
use super::*;
use crate::actor::definition::{ActorContext, unix_time};
use crate::actor::reminders::{Reminder, Reminders, Timer};
use crate::call::codec::encode_reply;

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

fn kind_store(store: StateStore, kind: &str) -> KindStore {
    KindStore {
        store,
        kind: kind.into(),
        health: Arc::new(StoreHealth::new(|_| {})),
    }
}

async fn empty_store() -> KindStore {
    let store = StateStore::new(Arc::new(InMemory::new())).await;
    kind_store(store.unwrap(), KIND)
}

async fn directory_store(dir: &std::path::Path, kind: &str) -> KindStore {
    kind_store(StateStore::open(dir.to_str().unwrap()).await.unwrap(), kind)
}

/// Returns the contents of all files under `path`.
fn read_all(path: &std::path::Path) -> Vec<Vec<u8>> {
    let Ok(entries) = std::fs::read_dir(path) else {
        return vec![std::fs::read(path).unwrap()];
    };
    let files = entries.flat_map(|entry| read_all(&entry.unwrap().path()));
    files.collect()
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
    let entries = store.store.due_entries(&store.kind, 1_000_000_000 * HOUR);
    entries.try_collect::<Vec<_>>().await.unwrap().len()
}

/// Leaves the index entry of a first write whose record has not arrived.
async fn interrupt_write(store: &KindStore, due: Duration) {
    let entry = IndexEntry::parse(&format!("{}-1-7", due.as_secs())).unwrap();
    let address = encode_reply(&(KEY, LabelSelector::default())).unwrap();
    store
        .store
        .put_entry(KIND, entry, &state_path(KIND, KEY), address)
        .await
        .unwrap();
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
async fn deletion_erases_the_files_of_every_interrupted_write() {
    const SECRET: u64 = u64::from_be_bytes(*b"a secret");

    for num_saves in 0..3 {
        let dir = tempfile::tempdir().unwrap();
        let store = directory_store(dir.path(), KIND).await;
        let mut account = load(&store).await;
        account.actor.balance = SECRET;
        for hours in 1..=num_saves {
            account.save(Some(hours * HOUR)).await.unwrap();
        }

        let files = dir.path().join(state_path(KIND, KEY).as_ref());
        std::fs::create_dir_all(&files).unwrap();
        let root = std::fs::read(files.join("root")).unwrap_or(vec![7; 8]);
        let lineage = u64::from_be_bytes(root.try_into().unwrap());
        for sequence in 0..=num_saves {
            for extension in ["state", "state#1"] {
                let file = files.join(format!("{lineage:x}-{sequence}-7.{extension}"));
                std::fs::write(file, SECRET.to_be_bytes()).unwrap();
            }
        }

        interrupt_write(&store, 9 * HOUR).await;
        load(&store).await.saved.delete().await.unwrap();
        let has_secret = |file: &Vec<u8>| file.windows(8).any(|bytes| bytes == b"a secret");
        assert!(!read_all(dir.path()).iter().any(has_secret));
        assert_eq!(read_all(&files).len(), 3, "only the tombstone remains");
        assert_eq!(num_entries(&store).await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn checkpoint_that_is_dropped_is_finished_before_the_rollback() {
    let slow = ThrottleConfig {
        wait_put_per_call: Duration::from_secs(1),
        ..ThrottleConfig::default()
    };
    let objects = Arc::new(ThrottledStore::new(InMemory::new(), slow));
    let store = kind_store(StateStore::new(objects).await.unwrap(), KIND);
    let Loaded { actor, saved } = &mut load(&store).await;

    actor.balance = 1;
    let checkpoint = saved.checkpoint(actor, Reminders::default());
    assert!(checkpoint.now_or_never().is_none());
    actor.balance = 2;

    saved.flush().await.unwrap();
    saved.roll_back(actor).unwrap();
    assert_eq!([actor.balance, load(&store).await.actor.balance], [1, 1]);
    assert!(saved.is_current().await.unwrap());
}

#[tokio::test]
async fn failed_write_is_reported_until_a_probe_succeeds_but_a_conflict_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let (report, reports) = std::sync::mpsc::channel();
    let health = StoreHealth::new(move |result| report.send(result.is_ok()).unwrap());
    let store = KindStore {
        health: Arc::new(health),
        ..directory_store(dir.path(), KIND).await
    };
    let probe = async || {
        store.probe_if_in_doubt().await;
        Vec::from_iter(reports.try_iter())
    };
    let [mut blocked, mut winner, mut loser] =
        [load(&store).await, load(&store).await, load(&store).await];

    std::fs::write(dir.path().join(KIND), "").unwrap();
    blocked.save(Some(HOUR)).await.unwrap_err();
    assert_eq!(probe().await, [false, false]);

    std::fs::remove_file(dir.path().join(KIND)).unwrap();
    assert_eq!(probe().await, [true]);

    winner.save(Some(HOUR)).await.unwrap();
    loser.save(Some(HOUR)).await.unwrap_err();
    assert!(probe().await.is_empty());
}

#[tokio::test]
async fn scan_finds_a_reminder_only_on_its_owner_and_when_it_is_near() {
    let dir = tempfile::tempdir().unwrap();
    for store in [empty_store().await, directory_store(dir.path(), KIND).await] {
        let mut account = load(&store).await;
        let now = unix_time();

        for (due, found) in [(Duration::MAX, 0), (now + HOUR, 0), (now, 1), (now, 1)] {
            account.actor.balance += 1;
            account.save(Some(due)).await.unwrap();

            assert_eq!(num_entries(&store).await, 1);
            assert_eq!(scan(&store, false).await, 0);
            assert_eq!(scan(&store, true).await, found);
        }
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

#[tokio::test]
async fn frozen_directory_of_every_format_opens_with_its_states_and_reminders() {
    for format in [2, 3] {
        let dir = starling_golden::stored_sample("actor-store", format);
        // The second time, there is nothing left to migrate.
        for _ in 0..2 {
            let store = directory_store(dir.path(), "ledger").await;
            let alice = store.load("alice").await.unwrap().record;
            let entries: Vec<String> = decode_state(&alice.state.unwrap().encoded).unwrap();
            assert_eq!(entries, ["first", "second"]);

            for (key, num_due) in [("bob", 1), ("alice", 2)] {
                let record = store.load(key).await.unwrap().record;
                let entry = record.entry.unwrap();
                let until = record.reminders.first().unwrap().due;
                let due = store.store.due_entries("ledger", until);
                let due: Vec<_> = due.try_collect().await.unwrap();
                assert_eq!((due.len(), due.contains(&entry)), (num_due, true));

                let address = store.store.get_entry::<Address>("ledger", entry).await;
                assert_eq!(address.unwrap().unwrap().0, key);
            }
        }
    }
}
