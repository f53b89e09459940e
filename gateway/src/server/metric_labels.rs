//! Decides when a model or a tenant has left, and releases its metric labels.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::state::AppState;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// Without API keys, cluster members may name any tenant, and only silence shows that one has left.
pub(crate) const KEYLESS_TENANT_TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// Releases labels until the future is dropped.
pub(super) async fn maintain(app: &AppState) {
    let mut replacements = app.config.api_keys.watch();
    loop {
        // The tenants of new keys need the freed labels for their first requests.
        tokio::select! {
            () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            Ok(()) = replacements.changed() => {}
        }
        release_departed(app, Instant::now());
    }
}

pub(crate) fn release_departed(app: &AppState, now: Instant) {
    let keys = app.config.api_keys.load();
    let tenants: HashSet<&str> = keys.iter().map(|key| key.caller.tenant.as_str()).collect();
    let is_keyless = !app.config.api_keys.is_enabled();

    app.admission.metrics.retain(
        now,
        |model| app.backend.is_deployed(model),
        |tenant, idle| {
            // The anonymous tenant needs no key.
            tenant.is_empty()
                || tenants.contains(tenant)
                || (is_keyless && idle < KEYLESS_TENANT_TIMEOUT)
        },
    );
}
