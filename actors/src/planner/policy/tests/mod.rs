//! Convergence and stability tests of the autoscaler against a simulated cluster.

mod faults;
mod simulated_cluster;
mod traces;
