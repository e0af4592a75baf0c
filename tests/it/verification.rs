//! Compares stored rows with their records.

mod advice;
mod continuous;
mod locate;
mod proof;
mod schedule;
mod verify;
