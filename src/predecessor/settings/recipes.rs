//! Recognizes the tables of the frameworks for which `examples/frameworks` has a recipe.

use crate::core::outbox_event::ColumnName;
use crate::predecessor::comparison::pairing::member_names;
use crate::predecessor::sampling::sample::Sample;

struct Recipe {
    framework: &'static str,
    file: &'static str,
    /// Columns that together set the framework's table apart.
    columns: &'static [&'static str],
    /// A member of the column `payload`, if the recipe is only for the tables that have it.
    member: Option<&'static str>,
}

const RECIPES: [Recipe; 6] = [
    Recipe {
        framework: "CAP",
        file: "cap.toml",
        columns: &["Id", "Name", "Content", "StatusName"],
        member: None,
    },
    Recipe {
        framework: "Eventuate Tram",
        file: "eventuate-tram.toml",
        columns: &[
            "id",
            "destination",
            "headers",
            "payload",
            "published",
            "creation_time",
        ],
        member: None,
    },
    Recipe {
        framework: "KafkaFlow",
        file: "kafkaflow.toml",
        columns: &[
            "sequence_id",
            "topic_name",
            "message_key",
            "message_headers",
            "message_body",
        ],
        member: None,
    },
    Recipe {
        framework: "MassTransit",
        file: "masstransit.toml",
        columns: &["SequenceNumber", "MessageId", "DestinationAddress", "Body"],
        member: None,
    },
    Recipe {
        framework: "Spring Modulith",
        file: "spring-modulith.toml",
        columns: &[
            "listener_id",
            "event_type",
            "serialized_event",
            "publication_date",
        ],
        member: None,
    },
    Recipe {
        framework: "Watermill's Forwarder",
        file: "watermill.toml",
        columns: &["offset", "uuid", "payload", "metadata", "transaction_id"],
        member: Some("destination_topic"),
    },
];

/// Returns a sentence that names the recipe for the sample's only table, if there is one.
pub(crate) fn advice(sample: &Sample) -> Option<String> {
    let table = &sample.tables[0];
    let has_column = |name: &&str| table.position(&ColumnName::new(name)).is_some();
    let has_member = |name: &str| {
        let payloads = sample
            .rows
            .iter()
            .map(|row| table.value(row, &ColumnName::new("payload")));
        payloads
            .take(1)
            .all(|payload| member_names(payload.as_deref()).contains(name))
    };
    let fits = |recipe: &&Recipe| {
        recipe.columns.iter().all(has_column) && recipe.member.is_none_or(has_member)
    };
    let Recipe {
        framework, file, ..
    } = RECIPES.iter().find(fits)?;
    Some(format!(
        "this looks like the table of {framework}; see its recipe, examples/frameworks/{file} (docs/frameworks.md#recipes)"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_recipe_is_listed() {
        let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/frameworks");
        let entries = std::fs::read_dir(folder).unwrap();
        let mut files =
            Vec::from_iter(entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()));
        files.retain(|name| name.ends_with(".toml"));
        files.sort();
        assert_eq!(files, RECIPES.map(|recipe| recipe.file));
    }
}
