//! Realistic and unusual input files, settings and catalogs.

mod connectors;
mod files;
mod passwords;
mod versions;
