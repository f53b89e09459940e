//! Lists and watches endpoint instances in the cluster directory.

pub(crate) mod instances;
pub(crate) mod watch;
