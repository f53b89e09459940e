//! Derives an engine's additional flags and the node's settings from the user's command. I/O-free.
//!
//! A flag or setting that the user gave is never overridden, except for a wildcard address that
//! would expose the engine. Each server's [`launcher::Launcher`] combines the steps of
//! [`plan::LaunchPlan`] with its own.

pub(crate) mod command;
pub(crate) mod config_file;
pub(crate) mod error;
mod events;
pub(crate) mod flags;
pub(crate) mod group;
pub(crate) mod launcher;
pub(crate) mod plan;
pub(crate) mod settings;

pub(crate) use events::{PublisherFormat, configure_events};
