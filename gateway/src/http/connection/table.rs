//! Tracks open connections and chooses which to evict.
//!
//! A connection is *unauthenticated* until one of its requests is admitted, *busy* while an
//! admitted request is open, and *idle* afterwards. Busy connections are never evicted, and a
//! [`Quota`] bounds their number. The table has headroom beyond that quota, so a new connection
//! always gets in to send a health check or receive a 503.
//!
//! Eviction closes the least recently used unauthenticated connection, but spares the newest
//! `headroom` of them because their requests may still be in transit. If only those remain, it
//! closes the oldest idle connection of the tenant that has the most.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::limits::tenant_capacity::{Quota, QuotaError, Reservation, Resource, Tenant};

/// Maximum pending HTTP/2 responses, over all connections, to requests that were not admitted (such
/// as rejections and health checks). A connection's only open request is exempt.
const MAX_UNADMITTED_STREAMS: usize = 1024;

/// The open connections of one listener.
pub(super) struct ConnectionTable {
    capacity: usize,
    headroom: usize,
    num_open: AtomicUsize,
    busy_quota: Arc<Quota>,
    unadmitted_streams: Arc<Semaphore>,
    /// Locked after [`Connection::state`], never before.
    queues: Mutex<EvictionQueues>,
}

/// One LRU queue of eviction signals per tenant; `None` is the queue of unauthenticated
/// connections.
#[derive(Default)]
struct EvictionQueues {
    by_tenant: HashMap<Option<Arc<str>>, BTreeMap<u64, Arc<Notify>>>,
    next_sequence: u64,
}

struct QueuePosition {
    tenant: Option<Arc<str>>,
    sequence: u64,
}

/// One open connection.
pub(super) struct Connection {
    table: Arc<ConnectionTable>,
    eviction: Arc<Notify>,
    state: Mutex<ConnectionState>,
}

struct ConnectionState {
    phase: Phase,
    open_requests: usize,
    has_served: bool,
    idle_since: Instant,
}

enum Phase {
    Evictable(QueuePosition),
    Busy {
        reservation: Reservation,
        requests: usize,
    },
    Closed,
}

/// Removes a connection from the table on drop.
pub(super) struct Registration(Arc<Connection>);

/// A request, from the end of its headers until the last byte of its response is written.
pub(crate) struct OpenRequest {
    connection: Arc<Connection>,
    admitted: AtomicBool,
    stream_permit: OnceLock<OwnedSemaphorePermit>,
}

impl EvictionQueues {
    fn push(&mut self, tenant: Option<Arc<str>>, eviction: Arc<Notify>) -> QueuePosition {
        self.next_sequence += 1;
        self.by_tenant
            .entry(tenant.clone())
            .or_default()
            .insert(self.next_sequence, eviction);
        QueuePosition {
            tenant,
            sequence: self.next_sequence,
        }
    }

    fn remove(&mut self, position: &QueuePosition) -> Option<Arc<Notify>> {
        let queue = self.by_tenant.get_mut(&position.tenant)?;
        let eviction = queue.remove(&position.sequence);
        if queue.is_empty() {
            self.by_tenant.remove(&position.tenant);
        }
        eviction
    }

    /// Removes the next victim, sparing the newest `spared` unauthenticated connections.
    fn pop(&mut self, spared: usize) -> Option<Arc<Notify>> {
        let unauthenticated = self.by_tenant.get_key_value(&None);
        let unauthenticated = unauthenticated.filter(|(_, queue)| queue.len() > spared);
        let tenants = self.by_tenant.iter().filter(|(tenant, _)| tenant.is_some());
        let (tenant, queue) =
            unauthenticated.or_else(|| tenants.max_by_key(|(_, queue)| queue.len()))?;
        let position = QueuePosition {
            tenant: tenant.clone(),
            sequence: *queue.keys().next()?,
        };
        self.remove(&position)
    }
}

impl ConnectionTable {
    pub(super) fn new(max_connections: usize) -> Arc<Self> {
        let headroom = (max_connections / 8).clamp(8, 512);
        Arc::new(Self {
            capacity: max_connections + headroom,
            headroom,
            num_open: AtomicUsize::new(0),
            busy_quota: Quota::new(Resource {
                capacity: max_connections,
                unit: "connections",
                flag: "max-connections",
            }),
            unadmitted_streams: Arc::new(Semaphore::new(MAX_UNADMITTED_STREAMS)),
            queues: Mutex::default(),
        })
    }

    /// Adds an unauthenticated connection.
    pub(super) fn register(self: &Arc<Self>) -> Registration {
        self.num_open.fetch_add(1, Ordering::Relaxed);
        let eviction = Arc::new(Notify::new());
        let phase = Phase::Evictable(self.queues.lock().push(None, eviction.clone()));
        let state = ConnectionState {
            phase,
            open_requests: 0,
            has_served: false,
            idle_since: Instant::now(),
        };
        Registration(Arc::new(Connection {
            table: self.clone(),
            eviction,
            state: Mutex::new(state),
        }))
    }

    pub(super) fn is_over_capacity(&self) -> bool {
        self.num_open.load(Ordering::Relaxed) > self.capacity
    }

    /// Signals one connection to close. Returns false if none is eligible.
    pub(super) fn evict(&self) -> bool {
        self.evict_sparing(self.headroom)
    }

    /// Like [`Self::evict`], but does not spare the newest unauthenticated connections.
    pub(super) fn evict_unauthenticated(&self) -> bool {
        self.evict_sparing(0)
    }

    fn evict_sparing(&self, spared: usize) -> bool {
        let mut queues = self.queues.lock();
        let victim = queues.pop(spared);
        victim.inspect(|eviction| eviction.notify_one()).is_some()
    }
}

impl Registration {
    pub(super) fn connection(&self) -> &Arc<Connection> {
        &self.0
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let table = &self.0.table;
        if let Phase::Evictable(position) =
            std::mem::replace(&mut self.0.state.lock().phase, Phase::Closed)
        {
            table.queues.lock().remove(&position);
        }
        table.num_open.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Connection {
    /// Records a new request and moves the connection to the back of its eviction queue.
    pub(super) fn open_request(self: &Arc<Self>) -> Arc<OpenRequest> {
        let mut state = self.state.lock();
        state.open_requests += 1;
        state.has_served = true;
        if let Phase::Evictable(position) = &mut state.phase {
            let mut queues = self.table.queues.lock();
            if let Some(eviction) = queues.remove(position) {
                *position = queues.push(position.tenant.take(), eviction);
            }
        }
        Arc::new(OpenRequest {
            connection: self.clone(),
            admitted: AtomicBool::new(false),
            stream_permit: OnceLock::new(),
        })
    }

    /// Resolves when the connection is evicted.
    pub(super) async fn evicted(&self) {
        self.eviction.notified().await;
    }

    /// Resolves once the connection has had no open request for `first_request_timeout` (before its
    /// first request) or `idle_timeout` (afterwards). Timeouts of zero resolve at once, even during a
    /// request.
    pub(super) async fn idle_for(&self, first_request_timeout: Duration, idle_timeout: Duration) {
        loop {
            let remaining = match &*self.state.lock() {
                state if state.open_requests > 0 => idle_timeout,
                state if state.has_served => {
                    idle_timeout.saturating_sub(state.idle_since.elapsed())
                }
                state => first_request_timeout.saturating_sub(state.idle_since.elapsed()),
            };
            if remaining.is_zero() {
                return;
            }
            tokio::time::sleep(remaining.min(idle_timeout)).await;
        }
    }
}

impl OpenRequest {
    /// Protects the connection from eviction until this request ends. Call at most once.
    pub(crate) fn admit(&self, tenant: &Tenant) -> Result<(), QuotaError> {
        let table = &self.connection.table;
        let mut state = self.connection.state.lock();
        match &mut state.phase {
            Phase::Evictable(position) => {
                let reservation = table.busy_quota.reserve(tenant, 1)?;
                table.queues.lock().remove(position);
                state.phase = Phase::Busy {
                    reservation,
                    requests: 1,
                };
            }
            Phase::Busy { requests, .. } => *requests += 1,
            Phase::Closed => {}
        }
        self.admitted.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns whether this HTTP/2 stream may stay open for its response, enforcing
    /// `MAX_UNADMITTED_STREAMS`. Without that limit, a client with no API key could leave a
    /// response unread on every stream of every connection.
    pub(super) fn reserve_stream(&self) -> bool {
        if self.admitted.load(Ordering::Relaxed) || self.connection.state.lock().open_requests == 1
        {
            return true;
        }
        let table = &self.connection.table;
        let permit = table.unadmitted_streams.clone().try_acquire_owned();
        permit.is_ok_and(|permit| self.stream_permit.set(permit).is_ok())
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let connection = &self.connection;
        let mut state = connection.state.lock();
        state.open_requests -= 1;
        state.idle_since = Instant::now();
        if *self.admitted.get_mut()
            && let Phase::Busy {
                reservation,
                requests,
            } = &mut state.phase
        {
            *requests -= 1;
            if *requests == 0 {
                let tenant = Some(reservation.tenant().name.clone());
                state.phase = Phase::Evictable(
                    connection
                        .table
                        .queues
                        .lock()
                        .push(tenant, connection.eviction.clone()),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn evicts_unauthenticated_connections_then_the_largest_tenant_and_never_busy_ones() {
        let table = ConnectionTable::new(8);
        let all: Vec<_> = (0..5 + table.headroom).map(|_| table.register()).collect();
        let admit = |index: usize, name: &str| {
            let request = all[index].connection().open_request();
            request
                .admit(&Tenant {
                    name: name.into(),
                    share_percent: 50,
                })
                .unwrap();
            request
        };

        let _busy = admit(0, "noisy");
        admit(1, "quiet");
        admit(2, "noisy");
        admit(3, "noisy");

        let mut victims = Vec::new();
        while table.evict() {
            victims.extend(
                all.iter()
                    .position(|entry| entry.connection().evicted().now_or_never().is_some()),
            );
        }
        assert!(
            victims == [4, 2, 1, 3] || victims == [4, 2, 3, 1],
            "{victims:?}"
        );
    }

    #[test]
    fn unadmitted_streams_are_bounded_but_every_connection_gets_one() {
        let table = ConnectionTable::new(8);
        let noisy = table.register();
        let requests = std::iter::repeat_with(|| noisy.connection().open_request());
        let held: Vec<_> = requests
            .take(5_000)
            .filter(|request| request.reserve_stream())
            .collect();
        assert_eq!(held.len(), MAX_UNADMITTED_STREAMS + 1);
        assert!(
            table
                .register()
                .connection()
                .open_request()
                .reserve_stream()
        );
    }
}
