//! Compares stored rows with their records.

mod continuous;
mod implicit;
mod locate;
mod schedule;
mod verify;
