//! Old paths and deprecated entry points of the library, one file for each subject.
//!
//! A `core` module keeps an old path alive with `pub use crate::compat::…`. Nothing else in this crate uses this module.
#![allow(deprecated)]

pub(crate) mod handle;
pub(crate) mod names;
pub mod relay;
pub(crate) mod route;
