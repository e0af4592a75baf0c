//! `handover`: seals the stream on one server, or resumes it on another (see [`crate::migration::handover`]).

use super::recover::recover;
use crate::config::Config;
use crate::error::Result;
use crate::migration::handover::{self, HandoverArgs};

pub(crate) async fn handover(config: &Config, args: &HandoverArgs) -> Result<()> {
    match handover::handover(config, args).await? {
        Some(options) => recover(config, &options).await,
        None => Ok(()),
    }
}
