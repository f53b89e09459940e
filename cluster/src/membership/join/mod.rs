//! What a node settles before it gossips: its seeds, the address that it advertises, its
//! incarnation and its claim to its name.

pub(super) mod advertise;
pub mod boot_counter;
pub(super) mod name_claim;
pub(super) mod seeds;
