//! Gives a test the schema of an earlier release, without building its program.

use super::test_env::TestEnv;

/// The statements that lead back to version 5.
pub const DOWNGRADE_TO_5: &str = include_str!("schema_5.sql");
/// The statements that lead back to version 4.
pub const DOWNGRADE: &str = concat!(include_str!("schema_5.sql"), include_str!("schema_4.sql"));

/// Converts the schema as `init` does, without that command's checks and other steps.
pub fn convert(env: &mut TestEnv) {
    env.sql(&outbox_tailer::internal::upgrade_sql(4));
}

/// Runs statements in schema version 4, and converts that again.
pub fn write(env: &mut TestEnv, statements: &str) {
    env.sql(DOWNGRADE);
    env.sql(statements);
    convert(env);
}
