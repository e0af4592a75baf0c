//! Logins, encryption, privileges and escaping.

pub mod access;
pub mod acls;
pub mod credentials;
mod exposure;
pub mod grants;
mod harmful_rows;
pub mod logins;
pub mod quoting;
pub mod tls;
