//! Convergence and stability tests of the autoscaler against a simulated cluster.

mod simulated_cluster;
mod faults;
mod traces;
