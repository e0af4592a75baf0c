//! Files, settings and catalogs as users have them.

mod connectors;
mod files;
mod passwords;
mod versions;
