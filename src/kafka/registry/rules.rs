//! Recognizes the rules by which Confluent's serializers encrypt fields or whole payloads.

use serde_json::Value;

/// Returns whether an enabled rule encrypts data of a schema. `texts` are the schema, its references
/// and its metadata, any of which can tag a field.
pub(super) fn wants_encryption(rule_set: &Value, texts: &[&str]) -> bool {
    let is_used = |tag: &Value| {
        let quoted = tag.to_string();
        texts.iter().any(|text| text.contains(&quoted))
    };
    let encrypts = |rule: &Value| match (rule["type"].as_str(), rule["tags"].as_array()) {
        // A registry can add one rule to all schemas, including those without a tagged field.
        (Some("ENCRYPT"), Some(tags)) if !tags.is_empty() => tags.iter().any(is_used),
        (kind, _) => matches!(kind, Some("ENCRYPT" | "ENCRYPT_PAYLOAD")),
    };
    let phases = rule_set
        .as_object()
        .into_iter()
        .flat_map(|set| set.values());
    let mut rules = phases.filter_map(Value::as_array).flatten();
    rules.any(|rule| rule["disabled"] != true && encrypts(rule))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_enabled_rule_that_can_apply_wants_encryption() {
        let texts = ["{}", r#"{"name": "ssn", "confluent:tags": ["PII"]}"#];
        for (rule, expected) in [
            (json!({ "type": "ENCRYPT", "tags": ["CARD", "PII"] }), true),
            (json!({ "type": "ENCRYPT", "tags": [] }), true),
            (json!({ "type": "ENCRYPT" }), true),
            (json!({ "type": "ENCRYPT_PAYLOAD", "tags": ["CARD"] }), true),
            (json!({ "type": "ENCRYPT", "tags": ["CARD"] }), false),
            (json!({ "type": "ENCRYPT", "disabled": true }), false),
            (json!({ "type": "CEL", "tags": ["PII"] }), false),
        ] {
            for phase in ["domainRules", "encodingRules"] {
                let found = wants_encryption(&json!({ phase: [rule] }), &texts);
                assert_eq!(found, expected, "{rule}");
            }
        }
        assert!(!wants_encryption(&Value::Null, &texts));
    }
}
