//! The scalers through which the [planner](starling_actors::planner) starts and stops workers: as
//! child processes of a [`launcher`], or as replicas of a [`kubernetes`] workload.
#![forbid(unsafe_code)]

pub mod kubernetes;
pub mod launcher;
