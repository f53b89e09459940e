//! Convergence and stability tests of the autoscaler against a simulated cluster.

mod faults;
mod scale_to_zero;
mod simulated_cluster;
mod simulated_day;
mod traces;
