//! What `status`, the metrics, the page, the traces and the alerts report.

pub mod alerts;
mod first_part;
mod incidents;
pub mod metrics;
pub mod page;
pub mod same_advice;
pub mod status;
pub mod suggestions;
mod traces;
