//! Files, settings and catalogs as users have them.
