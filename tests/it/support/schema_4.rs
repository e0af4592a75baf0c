//! Gives a test the schema of an earlier release, without building its program.

use super::test_env::TestEnv;

/// The statements that lead back to version 4.
pub const DOWNGRADE: &str = include_str!("schema_4.sql");

/// Converts the schema as `init` does, without that command's checks and other steps.
pub fn convert(env: &mut TestEnv) {
    let upgrade = include_str!("../../../migrations/worker/upgrade-to-5.sql");
    let schema = include_str!("../../../migrations/worker/schema.sql");
    env.sql(&upgrade.replace("\\ir schema.sql", schema));
}

/// Runs statements in schema version 4, and converts that again.
pub fn write(env: &mut TestEnv, statements: &str) {
    env.sql(DOWNGRADE);
    env.sql(statements);
    convert(env);
}
