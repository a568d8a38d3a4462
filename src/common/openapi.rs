//! Builds OpenAPI documents, with schemas that `schemars` derives from the types and their doc comments. Tests generate
//! the JSON files and check that they are current. The program embeds the files and does not contain `schemars`.

#![allow(clippy::unwrap_used)] // for tests

use std::path::Path;

use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// Declares the schemas of bodies that have no Rust type, such as those that a handler builds with `json!`.
#[macro_export]
macro_rules! untyped_bodies {
    ($($name:ident $fields:tt)*) => { $(#[derive(schemars::JsonSchema)] #[allow(dead_code)] struct $name $fields)* };
}

/// Lists types for [`schemas`], which also describes all types that they contain.
#[macro_export]
macro_rules! schema_types {
    ($($ty:ty),* $(,)?) => { &[$(schemars::SchemaGenerator::subschema_for::<$ty>),*] };
}

pub type AddSchema = fn(&mut SchemaGenerator) -> Schema;

/// Builds the `components.schemas` object of an OpenAPI document.
pub fn schemas(requests: &[AddSchema], responses: &[AddSchema]) -> Map<String, Value> {
    let generate = |settings: SchemaSettings, types: &[AddSchema]| {
        let settings = settings.with(|settings| settings.definitions_path = "/components/schemas".into());
        let mut generator = settings.with_transform(RecursiveTransform(normalize)).into_generator();
        for add in types {
            add(&mut generator);
        }
        generator.take_definitions(true)
    };
    let settings = SchemaSettings::draft2020_12;
    let mut all = generate(settings().for_deserialize(), requests);
    all.extend(generate(settings().for_serialize().with_transform(RecursiveTransform(forbid_omitted_null)), responses));
    all
}

/// Forbids undocumented fields, and removes Rust's own formats (`uint64`) and words (`None`).
fn normalize(schema: &mut Schema) {
    let Some(schema) = schema.as_object_mut() else { return };
    if schema.contains_key("properties") {
        schema.entry("additionalProperties").or_insert(false.into());
    }
    schema.retain(|key, value| key != "format" || value == "date-time");
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace("`None`", "`null`").replace("\n\n", " ").replace('\n', " ");
    }
}

/// Forbids `null` in the optional fields of a response, which are omitted instead.
fn forbid_omitted_null(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    let Some(Value::Object(fields)) = schema.get_mut("properties") else { return };
    for (_, field) in fields.iter_mut().filter(|(name, _)| !required.contains(&json!(name))) {
        if field["type"][1] == "null" {
            field["type"] = field["type"][0].take();
        } else if field["anyOf"][1]["type"] == "null" {
            field["$ref"] = field.as_object_mut().unwrap().remove("anyOf").unwrap()[0]["$ref"].take();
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
