//! Service discovery: lists and watches the instances of endpoints.

pub(crate) mod initial_sync;
pub(crate) mod instances;
pub(crate) mod watch;
