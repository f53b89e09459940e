//! Seeded scenarios with sick workers, poison requests, overload, sessions and competing tenants, in
//! virtual time. The router is the production one; the engines and the clients are scripted.

mod adapters;
mod fairness;
pub(crate) mod fleet;
mod hostile_tenants;
mod overload;
mod poison;
mod sessions;
mod sick_workers;
