//! What a request does after a failure: whether the error allows a retry, whether the tenant's
//! budget does, and which workers and weights the next attempt may use.

pub(crate) mod error_classification;
pub(crate) mod failure_tracker;
pub(crate) mod retry_budgets;
pub(crate) mod weights_pin;
