//! The planner beside a model of a cluster: every trace must come to rest, and nothing may swing.

mod simulated_cluster;
mod faults;
mod traces;
