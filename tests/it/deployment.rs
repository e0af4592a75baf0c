//! Kubernetes, hosted services and cluster managers.

pub mod cluster_managers;
pub mod helm;
pub mod hosted;
