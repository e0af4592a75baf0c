//! Lists the types of a schema and its references, and resolves names as Apache Avro for Java does.

use std::collections::{HashMap, HashSet};
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

use crate::core::avro::Resolution::{Micros, Millis, Nanos};
use crate::core::avro::{AvroField, AvroType};

/// The maximum length of a name or a namespace, which is copied into each name in it.
const MAX_NAME_BYTES: usize = 500;

/// The maximum number of types in a schema and its references. Each use of a type counts.
const MAX_TYPES: usize = 100_000;

/// Matches a comment, which Java allows, or else captures a string.
static COMMENT: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"(?s)("(?:[^"\\]|\\.)*")|//[^\n]*|/\*.*?\*/"#).expect("the expression is valid")
});

type Parsed<T> = Result<T, String>;

/// Returns the types of schemas that each have a description and a text. The first type is the root
/// of the last schema.
pub(super) fn parse(texts: &[(&str, &str)]) -> Parsed<Vec<AvroType>> {
    let mut schemas = Vec::new();
    for (source, text) in texts {
        // serde_json limits the nesting to 128 levels, which bounds every recursion over a schema.
        let schema = serde_json::from_str::<Value>(text)
            .or_else(|_| serde_json::from_str(&COMMENT.replace_all(text, "$1")));
        schemas.push((*source, schema.map_err(|e| e.to_string())?));
    }
    // A name can be used before its definition, so the first pass only finds the definitions.
    let mut found = TypeList::default();
    found.add_all(&schemas)?;
    let mut list = TypeList {
        named: found.named,
        is_final: true,
        ..TypeList::default()
    };
    list.add_all(&schemas)?;
    for &(earlier, later) in &list.redefined {
        if !list.is_alike(earlier, later) {
            let [earlier, later] = [earlier, later].map(|at| &list.origins[at]);
            return Err(format!(
                "{} and {} define type {} with different encodings, and consumers disagree on which applies",
                earlier.source, later.source, later.name
            ));
        }
    }
    Ok(list.types)
}

#[derive(Default)]
struct TypeOrigin<'a> {
    /// The description of the schema that contains the type.
    source: &'a str,
    /// The full name of a named type, or else the name of its kind, such as `int` for a date.
    name: String,
    is_named: bool,
}

#[derive(Default)]
struct TypeList<'a> {
    types: Vec<AvroType>,
    origins: Vec<TypeOrigin<'a>>,
    /// The index of the latest definition of each full name.
    named: HashMap<String, usize>,
    /// The indexes of consecutive definitions of one name.
    redefined: Vec<(usize, usize)>,
    source: &'a str,
    uses: usize,
    /// Whether `named` has every name.
    is_final: bool,
}

impl<'a> TypeList<'a> {
    fn add_all(&mut self, schemas: &[(&'a str, Value)]) -> Parsed<()> {
        let mut root = self.push("", false);
        for (source, schema) in schemas {
            self.source = *source;
            root = self.add(schema, "")?;
        }
        if self.is_final {
            self.types[0] = self.types[root].clone();
        }
        Ok(())
    }

    /// Adds a placeholder. A type gets its index first, because a field may refer to its own record.
    fn push(&mut self, name: &str, is_named: bool) -> usize {
        let (source, name, index) = (self.source, name.to_owned(), self.types.len());
        if is_named {
            let earlier = self.named.insert(name.clone(), index);
            let earlier = earlier.filter(|earlier| *earlier < index);
            self.redefined.extend(earlier.map(|at| (at, index)));
        }
        self.types.push(AvroType::Null);
        self.origins.push(TypeOrigin {
            source,
            name,
            is_named,
        });
        index
    }

    /// Adds a type and those in it, and returns its index.
    fn add(&mut self, schema: &Value, namespace: &str) -> Parsed<usize> {
        self.uses += 1;
        if self.uses > MAX_TYPES {
            return Err(format!("it has more than {MAX_TYPES} types"));
        }
        let next = self.types.len();
        let index = match (schema, &schema["type"]) {
            (Value::Array(branches), _) => self.union(branches, namespace)?,
            (Value::String(kind), _) | (_, Value::String(kind)) => {
                self.of_kind(kind, schema, namespace)?
            }
            (Value::Object(_), inner) => self.add(inner, namespace)?,
            _ => return Err(format!("expected a type, found {schema}")),
        };
        // An annotation on a reference does not change the type that it refers to.
        if (next..self.types.len()).contains(&index)
            && let Some(logical) = logical_type(schema, &self.types[index])
        {
            self.types[index] = logical;
        }
        Ok(index)
    }

    fn union(&mut self, branches: &[Value], namespace: &str) -> Parsed<usize> {
        let index = self.push("union", false);
        let branches = branches.iter().map(|branch| self.add(branch, namespace));
        let branches = branches.collect::<Parsed<Vec<_>>>()?;
        if self.is_final {
            // A type that is defined later has no origin yet.
            let origins = branches.iter().filter_map(|at| self.origins.get(*at));
            distinct(origins.map(|origin| &*origin.name), "a union")?;
        }
        self.types[index] = AvroType::Union(branches);
        Ok(index)
    }

    fn of_kind(&mut self, kind: &str, schema: &Value, namespace: &str) -> Parsed<usize> {
        let definition = match kind {
            "null" => AvroType::Null,
            "boolean" => AvroType::Boolean,
            "int" => AvroType::Int,
            "long" => AvroType::Long,
            "float" => AvroType::Float,
            "double" => AvroType::Double,
            "string" => AvroType::String,
            "bytes" => AvroType::Bytes(None),
            "array" | "map" if schema.is_object() => {
                let index = self.push(kind, false);
                self.types[index] = match kind {
                    "array" => AvroType::Array(self.add(&schema["items"], namespace)?),
                    _ => AvroType::Map(self.add(&schema["values"], namespace)?),
                };
                return Ok(index);
            }
            "record" | "error" | "enum" | "fixed" if schema.is_object() => {
                return self.define(kind, schema, namespace);
            }
            name => return self.find(name, namespace),
        };
        let index = self.push(kind, false);
        self.types[index] = definition;
        Ok(index)
    }

    /// Finds a type in `namespace`, or else without a namespace. One that is already defined is preferred.
    fn find(&self, name: &str, namespace: &str) -> Parsed<usize> {
        let full_name = full_name(name, namespace)?;
        let found = [&full_name, name].map(|name| self.named.get(name).copied());
        let found = found.into_iter().flatten();
        (found.min_by_key(|at| *at >= self.types.len()))
            .or((!self.is_final).then_some(0))
            .ok_or_else(|| format!("type {full_name} is not defined"))
    }

    fn define(&mut self, kind: &str, schema: &Value, namespace: &str) -> Parsed<usize> {
        let namespace = schema["namespace"].as_str().unwrap_or(namespace);
        let name = schema["name"].as_str().ok_or("a type has no name")?;
        let name = full_name(name, namespace)?;
        let index = self.push(&name, true);
        let invalid = |key: &str| format!("{kind} {name} has no valid {key}");
        self.types[index] = match kind {
            "fixed" => AvroType::Bytes(Some(size(&schema["size"]).ok_or_else(|| invalid("size"))?)),
            "enum" => {
                let symbols = strings(&schema["symbols"]).ok_or_else(|| invalid("symbols"))?;
                distinct(symbols.iter().map(String::as_str), &name)?;
                AvroType::Enum { name, symbols }
            }
            _ => {
                let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
                let fields = schema["fields"].as_array();
                let fields = fields.ok_or_else(|| invalid("fields"))?.iter();
                let fields = fields.map(|field| self.field(field, namespace));
                let fields = fields.collect::<Parsed<Vec<_>>>()?;
                distinct(fields.iter().map(|field| &*field.name), &name)?;
                AvroType::Record { name, fields }
            }
        };
        Ok(index)
    }

    fn field(&mut self, field: &Value, namespace: &str) -> Parsed<AvroField> {
        Ok(AvroField {
            name: field["name"].as_str().ok_or("a field has no name")?.into(),
            of_type: self.add(&field["type"], namespace)?,
            aliases: strings(&field["aliases"]).unwrap_or_default(),
            default: field.get("default").map(Value::to_string),
        })
    }

    /// Returns whether two definitions give the same meaning to the same bytes. The named types in
    /// them are compared only by name, because their own definitions are compared separately.
    fn is_alike(&self, one: usize, other: usize) -> bool {
        let child = |one: usize, other: usize| match [one, other].map(|at| &self.origins[at]) {
            [a, b] if a.is_named || b.is_named => a.name == b.name,
            _ => self.is_alike(one, other),
        };
        let field = |(a, b): (&AvroField, &AvroField)| {
            (a.name == b.name || a.aliases.contains(&b.name) || b.aliases.contains(&a.name))
                && child(a.of_type, b.of_type)
        };
        match (&self.types[one], &self.types[other]) {
            (AvroType::Array(a), AvroType::Array(b)) | (AvroType::Map(a), AvroType::Map(b)) => {
                child(*a, *b)
            }
            (AvroType::Union(a), AvroType::Union(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| child(*a, *b))
            }
            (AvroType::Record { fields: a, .. }, AvroType::Record { fields: b, .. }) => {
                a.len() == b.len() && a.iter().zip(b).all(field)
            }
            (a, b) => a == b,
        }
    }
}

/// Returns the logical type with which `schema` annotates `base`. An invalid one is ignored, as the
/// specification requires.
fn logical_type(schema: &Value, base: &AvroType) -> Option<AvroType> {
    use AvroType as T;
    Some(match (schema["logicalType"].as_str()?, base) {
        ("decimal", T::Bytes(bytes)) => {
            let scale = schema.get("scale").map_or(Some(0), size)?;
            let precision = size(&schema["precision"]).filter(|digits| *digits >= scale.max(1))?;
            T::Decimal {
                precision,
                scale,
                size: *bytes,
            }
        }
        ("big-decimal", T::Bytes(None)) => T::BigDecimal,
        ("uuid", T::String) => T::Uuid,
        ("uuid", T::Bytes(bytes @ (None | Some(16)))) => T::BinaryUuid(*bytes),
        ("date", T::Int) => T::Date,
        ("time-millis", T::Int) => T::Time(Millis),
        ("time-micros", T::Long) => T::Time(Micros),
        ("timestamp-millis", T::Long) => T::Timestamp(Millis),
        ("timestamp-micros", T::Long) => T::Timestamp(Micros),
        ("timestamp-nanos", T::Long) => T::Timestamp(Nanos),
        ("local-timestamp-millis", T::Long) => T::LocalTimestamp(Millis),
        ("local-timestamp-micros", T::Long) => T::LocalTimestamp(Micros),
        ("local-timestamp-nanos", T::Long) => T::LocalTimestamp(Nanos),
        _ => return None,
    })
}

fn full_name(name: &str, namespace: &str) -> Parsed<String> {
    if name.len().max(namespace.len()) > MAX_NAME_BYTES {
        return Err(format!("a name exceeds {MAX_NAME_BYTES} bytes"));
    }
    Ok(if name.contains('.') || namespace.is_empty() {
        name.strip_prefix('.').unwrap_or(name).to_owned()
    } else {
        format!("{namespace}.{name}")
    })
}

fn size(number: &Value) -> Option<usize> {
    number.as_u64()?.try_into().ok()
}

fn strings(array: &Value) -> Option<Vec<String>> {
    let items = array.as_array()?.iter();
    items.map(|item| Some(item.as_str()?.to_owned())).collect()
}

/// Fails if a name appears twice, because no consumer could parse the schema.
fn distinct<'a>(mut names: impl Iterator<Item = &'a str>, within: &str) -> Parsed<()> {
    let mut seen = HashSet::new();
    let repeated = names.find(|name| !seen.insert(*name));
    repeated.map_or(Ok(()), |name| Err(format!("{within} has {name} twice")))
}
