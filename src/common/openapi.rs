//! Builds OpenAPI documents from tables. Tests generate the JSON files and check that they are current; the binary
//! embeds the files.

#![allow(clippy::unwrap_used)] // for tests

use std::path::Path;

use serde_json::{Map, Value, json};

/// Shorthand definitions of the OpenAPI schemas, as (name, field list) pairs such as `("Point", "x, y: number")`.
///
/// Fields of the same type share one colon. `*` marks an optional field, `?` a nullable type, `[T]` an array, `{T}` a
/// map with values of type `T`, and `a|b` an enum. `#Name` refers to a schema
/// that the caller adds by hand.
pub type Schemas = [(&'static str, &'static str)];

/// Builds the `components.schemas` object of an OpenAPI document.
pub fn schemas(all: &Schemas) -> Map<String, Value> {
    all.iter().map(|(name, fields)| ((*name).to_owned(), schema(all, fields))).collect()
}

fn schema(all: &Schemas, fields: &str) -> Value {
    let (mut properties, mut required, mut waiting) = (Map::new(), Vec::new(), Vec::new());
    for field in fields.split(", ") {
        let (name, ty) = field.split_once(": ").map_or((field, None), |(name, ty)| (name, Some(ty)));
        waiting.push(name);
        let Some(ty) = ty else { continue };
        for name in waiting.drain(..) {
            let property = of_type(all, ty);
            properties.insert(name.trim_end_matches('*').to_owned(), property);
            required.extend((!name.ends_with('*')).then_some(name));
        }
    }
    assert!(waiting.is_empty(), "the fields {waiting:?} have no type");
    json!({ "type": "object", "properties": properties, "required": required, "additionalProperties": false })
}

fn of_type(all: &Schemas, text: &str) -> Value {
    if let Some(some) = text.strip_suffix('?') {
        return json!({ "anyOf": [of_type(all, some), { "type": "null" }] });
    }
    let inside = |open, close| text.strip_prefix(open)?.strip_suffix(close);
    if let Some(item) = inside('[', ']') {
        return json!({ "type": "array", "items": of_type(all, item) });
    }
    if let Some(value) = inside('{', '}') {
        return json!({ "type": "object", "additionalProperties": of_type(all, value) });
    }
    match text {
        "any" => json!({}),
        "time" => json!({ "type": "string", "format": "date-time" }),
        "string" | "integer" | "number" | "boolean" => json!({ "type": text }),
        name if name.starts_with('#') => reference(&name[1..]),
        words if words.contains('|') => json!({ "enum": words.split('|').collect::<Vec<_>>() }),
        name => {
            assert!(all.iter().any(|(of, _)| *of == name), "unknown schema {name}");
            reference(name)
        }
    }
}

pub fn reference(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// Returns the `content` object of a request or response body, given a schema name or a media type.
pub fn content(schema_or_media_type: &str) -> Value {
    if schema_or_media_type.contains('/') {
        return json!({ schema_or_media_type: { "schema": {} } });
    }
    json!({ "application/json": { "schema": reference(schema_or_media_type) } })
}

/// Returns a `$ref` to the shared error response that [`document`] defines.
pub fn error_response() -> Value {
    json!({ "$ref": "#/components/responses/Error" })
}

/// Assembles a complete OpenAPI 3.1 document. `error_description` describes the shared error response.
pub fn document(
    title: &str,
    paths: &Value,
    schemas: &Map<String, Value>,
    security: &Value,
    error_description: &str,
) -> Value {
    let problem = json!({ "application/problem+json": { "schema": reference("Problem") } });
    let responses = json!({ "Error": { "description": error_description, "content": problem } });
    json!({
        "openapi": "3.1.0",
        "info": { "title": title, "version": env!("CARGO_PKG_VERSION"), "license": { "name": "Apache-2.0" } },
        "paths": paths,
        "components": { "responses": responses, "schemas": schemas, "securitySchemes": security },
    })
}

/// Serializes `value` with one operation or schema per line, which keeps diffs readable.
fn write(out: &mut String, value: &Value, depth: usize) {
    match value {
        Value::Object(fields) if depth < 3 && !fields.is_empty() => {
            for (at, (name, value)) in fields.iter().enumerate() {
                *out += if at == 0 { "{\n" } else { ",\n" };
                *out += &format!("{}{}: ", "  ".repeat(depth + 1), Value::from(name.as_str()));
                write(out, value, depth + 1);
            }
            *out += &format!("\n{}}}", "  ".repeat(depth));
        }
        value => *out += &value.to_string(),
    }
}

/// Asserts that the file at `path` (relative to the repository root) contains the `generated` document. With
/// `TIDEGATE_REWRITE_OPENAPI=1`, rewrites the file first.
pub fn assert_up_to_date(path: &str, generated: &Value) {
    let path = &Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).join(path);
    if std::env::var_os("TIDEGATE_REWRITE_OPENAPI").is_some() {
        let mut text = String::new();
        write(&mut text, generated, 0);
        std::fs::write(path, text + "\n").unwrap();
    }
    let on_disk: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    assert!(
        on_disk == *generated,
        "the OpenAPI file is out of date; run TIDEGATE_REWRITE_OPENAPI=1 cargo test --lib openapi"
    );
}
