//! Admit: decides whether a request may enter.
//!
//! `auth` identifies the caller, and `admission` grants the permit that the request holds until its
//! response ends. `timeout_estimator` estimates how long clients are willing to wait.

pub(crate) mod admission;
pub(crate) mod auth;
pub(crate) mod timeout_estimator;
