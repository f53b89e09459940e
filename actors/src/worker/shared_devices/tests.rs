//! Tests of the lock and its queue.

use tempfile::{TempDir, tempdir};

use super::*;

fn open(root: &TempDir, devices: &[&str]) -> DeviceLock {
    let dirs = devices.iter().map(|name| root.path().join(name)).collect();
    let devices = SharedDevices {
        dirs,
        min_stay: DEFAULT_MIN_STAY,
        current: Arc::default(),
        is_stopped: Arc::default(),
    };
    DeviceLock::open(&devices).unwrap()
}

#[test]
fn setting_takes_absolute_directories_and_a_positive_stay() {
    let devices = SharedDevices::parse("/a,/b,/a,min-stay-secs=2").unwrap();
    assert_eq!((devices.dirs.len(), devices.min_stay.as_secs()), (2, 2));

    for text in ["", "0,1", "/a,min-stay-secs=0", "/a,min-stay=2"] {
        assert!(SharedDevices::parse(text).is_none(), "{text}");
    }
}

#[test]
fn waiter_for_two_devices_is_not_overtaken_on_either() {
    let root = tempdir().unwrap();
    let left = open(&root, &["0"]);
    let both = open(&root, &["1", "0"]);
    let right = open(&root, &["1"]);

    assert!(left.try_acquire().unwrap());
    assert!(left.list_tickets().unwrap().is_empty());
    assert!(!both.try_acquire().unwrap());
    assert!(!right.try_acquire().unwrap());
    assert_eq!(left.list_tickets().unwrap().len(), 1);

    left.release().unwrap();
    assert!(!left.try_acquire().unwrap());
    assert!(both.try_acquire().unwrap());
    assert!(!right.try_acquire().unwrap());

    both.release().unwrap();
    assert!(left.try_acquire().unwrap());
    assert!(right.try_acquire().unwrap());
}

#[test]
fn frozen_waiter_blocks_no_device() {
    let root = tempdir().unwrap();
    let holder = open(&root, &["1"]);
    let frozen = open(&root, &["0", "1"]);
    let next = open(&root, &["0"]);
    assert!(holder.try_acquire().unwrap());
    assert!(!frozen.try_acquire().unwrap());
    assert!(!next.try_acquire().unwrap());

    let ticket = frozen.state.lock().ticket.clone().unwrap();
    let file = File::create(root.path().join("0").join(ticket)).unwrap();
    file.set_modified(SystemTime::now() - TICKET_TTL).unwrap();
    assert!(next.try_acquire().unwrap());
}

#[tokio::test(start_paused = true)]
async fn devices_stay_locked_until_the_engine_has_exited_too() {
    let root = tempdir().unwrap();
    let devices = SharedDevices::parse(root.path().to_str().unwrap()).unwrap();
    let lock = devices.acquire(Duration::ZERO).await.unwrap();
    let inherited = lock.files[0].try_clone().unwrap();

    drop(lock);
    assert!(devices.current().is_none());
    let next = DeviceLock::open(&devices).unwrap();
    assert!(next.files[0].try_lock().is_err());

    drop(inherited);
    let exited_at = Instant::now();
    devices.acquire(Duration::from_secs(60)).await.unwrap();
    assert!(exited_at.elapsed() >= EXIT_GRACE);
}
