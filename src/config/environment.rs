//! The value types of environment variables.

/// How the value of an environment variable is parsed.
#[derive(Clone, Copy)]
pub(super) enum EnvType {
    Text,
    /// A TOML value, such as a number, `true` or `{ "linger.ms" = 5 }`.
    Literal,
}
