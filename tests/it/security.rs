//! Logins, encryption, privileges and escaping.

pub mod access;
pub mod acls;
pub mod credentials;
pub mod grants;
pub mod logins;
pub mod quoting;
pub mod tls;
