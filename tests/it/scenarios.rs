//! Long sequences of events, faults and commands that combine the features.

pub mod aged;
pub mod combinations;
pub mod commands_model;
pub mod unattended_year;
