//! Compares stored rows with their records.

mod advice;
mod blanked;
mod continuous;
mod false_alarm;
mod false_proof;
mod locate;
mod proof;
mod schedule;
mod under_writes;
mod updated_rows;
mod verify;
