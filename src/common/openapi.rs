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
    name_variants(&mut all);
    all
}

/// Forbids undocumented fields, and removes Rust's own formats (`uint64`) and words (`None`).
fn normalize(schema: &mut Schema) {
    if schema.as_bool() == Some(false) {
        return;
    }
    // This turns `true` into `{}`. Both allow any value, but openapi-python-client 0.29.1 reads only the second.
    let schema = schema.ensure_object();
    merge_unit_variants(schema);
    if schema.contains_key("properties") {
        schema.entry("additionalProperties").or_insert(false.into());
    }
    schema.retain(|key, value| key != "format" || value == "date-time");
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = text.replace("`None`", "`null`").replace("\n\n", " ").replace('\n', " ");
    }
}

/// Replaces the strings of a `oneOf` with one `enum`, which generators of clients turn into one type.
fn merge_unit_variants(schema: &mut Map<String, Value>) {
    let Some(Value::Array(variants)) = schema.get("oneOf").cloned() else { return };
    let (units, mut others): (Vec<_>, Vec<_>) = variants.into_iter().partition(|variant| variant["type"] == "string");
    if units.is_empty() {
        return;
    }
    let mut names = Vec::new();
    let mut sentences = Vec::new();
    if others.is_empty() {
        sentences.extend(schema.get("description").and_then(Value::as_str).map(str::to_owned));
    }
    for unit in &units {
        let Some(name) = unit["const"].as_str() else {
            names.extend_from_slice(unit["enum"].as_array().unwrap());
            continue;
        };
        names.push(name.into());
        sentences.extend(unit["description"].as_str().map(|text| format!("`{name}`: {text}")));
    }
    let mut merged = Map::new();
    merged.insert("type".to_owned(), "string".into());
    merged.insert("enum".to_owned(), names.into());
    if !sentences.is_empty() {
        merged.insert("description".to_owned(), sentences.join(" ").into());
    }
    if others.is_empty() {
        schema.remove("oneOf");
        schema.extend(merged);
    } else {
        others.insert(0, merged.into());
        schema.insert("oneOf".to_owned(), others.into());
    }
}

/// Gives each object in a `oneOf` a schema of its own, such as `GatewayActionLogs`. Generators name their classes
/// after it, and openapi-python-client 0.29.1 drops a nested object that has none.
fn name_variants(schemas: &mut Map<String, Value>) {
    let originals = schemas.clone();
    for (name, original) in &originals {
        for (at, variant) in original["oneOf"].as_array().into_iter().flatten().enumerate() {
            let Some(first_field) = variant["required"][0].as_str() else { continue };
            let tag = variant["properties"][first_field]["const"].as_str().unwrap_or(first_field);
            let words: Vec<_> = tag.split('-').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
            let variant_name = format!("{name}{}", words.concat());
            schemas[name]["oneOf"][at] = reference(&variant_name);
            let previous = schemas.insert(variant_name, with_referenced_fields(variant, &originals));
            assert!(previous.is_none(), "the name of the variant {tag} of {name} is taken; rename one of the two");
        }
    }
}

/// Copies the fields of a variant's `$ref` beside its tag. Otherwise each of the two forbids the other's fields.
fn with_referenced_fields(variant: &Value, schemas: &Map<String, Value>) -> Value {
    let Some(target) = variant["$ref"].as_str() else { return variant.clone() };
    let mut whole = schemas[target.rsplit('/').next().unwrap()].clone();
    whole["properties"].as_object_mut().unwrap().extend(variant["properties"].as_object().unwrap().clone());
    whole["required"].as_array_mut().unwrap().extend_from_slice(variant["required"].as_array().unwrap());
    whole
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
    const BYTES: &str = "application/octet-stream";
    let file = json!({ "schema": { "type": "string", "format": "binary" } });
    match schema_or_media_type {
        // Generators of clients need one type that they know.
        "*/*" => json!({ "*/*": { "schema": {} }, BYTES: file }),
        BYTES => json!({ BYTES: file }),
        media_type if media_type.contains('/') => json!({ media_type: { "schema": {} } }),
        schema => json!({ "application/json": { "schema": reference(schema) } }),
    }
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
