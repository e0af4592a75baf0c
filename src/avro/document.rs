//! Prepares the JSON that `apache-avro` parses.

use serde_json::{Value, json};

/// The attribute to which a field's default is moved, as JSON text.
pub(super) const DEFAULT: &str = "outbox_tailer.default";

/// The maximum length of a name or a namespace. The parser copies a namespace into each name in it.
const MAX_NAME_BYTES: usize = 500;

/// The maximum number of types in a schema and its references. Each use of a type counts.
const MAX_TYPES: usize = 100_000;

/// Returns a record without a namespace that has one field for each schema, in order.
///
/// In this way, each schema can use every type that an earlier one defines.
/// `Schema::parse_str_with_list` parses references in the order of a hash map, so a type that is
/// nested in one reference is only sometimes visible in another.
pub(super) fn combine<'a>(schemas: impl Iterator<Item = &'a str>) -> Result<Value, String> {
    let (mut fields, mut types) = (Vec::new(), 0);
    for (at, text) in schemas.enumerate() {
        // serde_json limits the nesting to 128 levels, which bounds every recursion over a schema.
        let mut schema: Value = serde_json::from_str(text).map_err(|e| e.to_string())?;
        simplify(&mut schema, &mut types)?;
        let mut field = json!({ "name": format!("schema_{at}") });
        field["type"] = schema;
        fields.push(field);
    }
    let mut record = json!({ "type": "record", "name": "outbox_tailer_schemas" });
    record["fields"] = fields.into();
    Ok(record)
}

/// Hides the parts of a schema that the parser must not process, and counts its `types`.
///
/// - It rejects a whole schema for one default that it cannot resolve, although consumers can read
///   records of that schema. The encoder checks defaults itself.
/// - It copies a type for each of its aliases, which matter only to readers.
fn simplify(schema: &mut Value, types: &mut usize) -> Result<(), String> {
    *types += 1;
    if *types > MAX_TYPES {
        return Err(format!("it has more than {MAX_TYPES} types"));
    }
    let attributes = match schema {
        Value::Array(branches) => {
            return branches.iter_mut().try_for_each(|of| simplify(of, types));
        }
        Value::Object(attributes) => attributes,
        _ => return Ok(()),
    };
    attributes.remove("aliases");
    for (key, value) in attributes {
        match (key.as_str(), value) {
            ("name" | "namespace", Value::String(name)) if name.len() > MAX_NAME_BYTES => {
                return Err(format!("a {key} exceeds {MAX_NAME_BYTES} bytes"));
            }
            ("type", Value::String(_)) => {}
            ("type" | "items" | "values", inner) => simplify(inner, types)?,
            ("fields", Value::Array(fields)) => {
                for field in fields.iter_mut().filter_map(Value::as_object_mut) {
                    field.remove(DEFAULT);
                    if let Some(default) = field.remove("default") {
                        field.insert(DEFAULT.to_owned(), default.to_string().into());
                    }
                    field
                        .get_mut("type")
                        .map_or(Ok(()), |of| simplify(of, types))?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}
