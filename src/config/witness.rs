//! The `[witness]` section.

use std::path::PathBuf;

use serde::Deserialize;

use super::validation::check_topic_name;
use crate::error::{Error, Result};

/// Where the witness record is stored. That record keeps a copy of the published position outside
/// the database, to detect events lost in a failover or a restore.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WitnessConfig {
    /// A compacted topic in the same Kafka cluster as the events.
    Kafka {
        topic: String,
    },
    File(PathBuf),
    /// No witness record. Only a worker that keeps running through a failover or a restore can then
    /// detect lost events.
    None,
}

#[derive(Debug, Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
pub(super) struct RawWitness {
    kind: WitnessKind,
    topic: Option<String>,
    file: Option<PathBuf>,
}

#[derive(Debug, Deserialize, Default, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(super) enum WitnessKind {
    #[default]
    Kafka,
    File,
    None,
}

pub(super) fn validate(raw: RawWitness) -> Result<WitnessConfig> {
    let unused = |key: &str, kind: &str| {
        Error::usage(format!("witness.{key} requires witness.kind = {kind:?}"))
    };
    if raw.topic.is_some() && raw.kind != WitnessKind::Kafka {
        return Err(unused("topic", "kafka"));
    }
    if raw.file.is_some() && raw.kind != WitnessKind::File {
        return Err(unused("file", "file"));
    }
    Ok(match raw.kind {
        WitnessKind::None => WitnessConfig::None,
        WitnessKind::File => WitnessConfig::File(
            raw.file
                .ok_or_else(|| Error::usage("witness.kind = \"file\" requires witness.file"))?,
        ),
        WitnessKind::Kafka => {
            let topic = raw
                .topic
                .unwrap_or_else(|| "outbox-tailer.witness".to_owned());
            check_topic_name(&topic, "witness.topic")?;
            WitnessConfig::Kafka { topic }
        }
    })
}
