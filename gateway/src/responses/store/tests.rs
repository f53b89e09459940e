//! Tests for expiry and fair eviction.

use super::*;

const TTL: Duration = Duration::from_secs(60);

struct Fixture {
    store: ResponseStore,
    now: Instant,
}

impl Fixture {
    /// A store with room for ten responses of 10 kB.
    fn new() -> Self {
        Self {
            store: ResponseStore::new(NodeId::new("n").unwrap(), 105_000, TTL),
            now: Instant::now(),
        }
    }

    fn insert(&mut self, tenant: &str, number: u128, bytes: usize) -> bool {
        self.now += Duration::from_millis(1);
        let response = StoredResponse::new(&vec![0; bytes], ItemLog::default(), 0);
        self.store
            .insert(tenant, ResponseId::new(None, number), response, self.now)
    }

    fn stored(&self, tenant: &str) -> Vec<u128> {
        let is_stored = |number: &u128| {
            let request = StoreRequest {
                id: ResponseId::new(None, *number),
                tenant: tenant.into(),
                operation: StoreOperation::GetResponse,
            };
            self.store.execute(&request, self.now).is_some()
        };
        (0..100).filter(is_stored).collect()
    }
}

#[test]
fn responses_expire_and_free_their_memory() {
    let mut fixture = Fixture::new();
    fixture.insert("a", 0, 10_000);
    assert!(fixture.store.remove_expired(fixture.now) > 10_000);
    fixture.now += TTL;
    assert!(fixture.stored("a").is_empty());
    assert_eq!(fixture.store.remove_expired(fixture.now), 0);
}

#[test]
fn the_largest_tenant_loses_its_oldest_responses() {
    let mut fixture = Fixture::new();
    fixture.insert("quiet", 0, 10_000);
    for number in 1..50 {
        assert!(fixture.insert("noisy", number, 10_000));
    }
    fixture.insert("quiet", 50, 10_000);
    assert_eq!(fixture.stored("quiet"), [0, 50]);
    assert_eq!(fixture.stored("noisy"), Vec::from_iter(42..50));
}

#[test]
fn an_oversized_response_evicts_nothing() {
    let mut fixture = Fixture::new();
    fixture.insert("a", 0, 10_000);
    fixture.insert("b", 1, 10_000);
    assert!(!fixture.insert("b", 2, 100_000));
    assert_eq!([fixture.stored("a"), fixture.stored("b")], [[0], [1]]);
}
