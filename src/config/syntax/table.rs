//! The `section!` macro, which declares each key once with its documentation, type, default, bounds and example.
//!
//! The struct, its defaults, the validating parser, the environment variables and the generated file are all derived
//! from that declaration.

use super::env::PREFIX;
use super::reader::TableReader;
use super::value_types::ValueType;

/// Declares how one configuration key is parsed and documented. Built with [`key`].
pub struct Spec<K: ValueType> {
    pub kind: K,
    pub required: bool,
    pub example: Option<&'static str>,
    pub default_note: Option<&'static str>,
}

/// Declares a key whose value is parsed by `kind`.
pub fn key<K: ValueType>(kind: K) -> Spec<K> {
    Spec { kind, required: false, example: None, default_note: None }
}

impl<K: ValueType> Spec<K> {
    pub fn required(self) -> Self {
        Self { required: true, ..self }
    }

    /// Sets the TOML value that the generated file shows instead of the default.
    pub fn example(self, toml: &'static str) -> Self {
        Self { example: Some(toml), ..self }
    }

    /// Describes the default in words, for defaults that cannot be shown as a fixed value.
    pub fn default_note(self, words: &'static str) -> Self {
        Self { default_note: Some(words), ..self }
    }
}

/// Documentation of one configuration key, used to generate the sample `edge.toml` and `cloud.toml`.
#[derive(Debug)]
pub struct Key {
    pub name: &'static str,
    pub doc: Vec<&'static str>,
    pub bounds: Option<String>,
    /// The default in TOML syntax, or `None` if the key is unset by default.
    pub default: Option<String>,
    pub default_note: Option<&'static str>,
    pub example: Option<&'static str>,
    pub required: bool,
}

impl Key {
    pub fn new<K: ValueType>(
        name: &'static str,
        doc: Vec<&'static str>,
        spec: &Spec<K>,
        default: Option<&K::Value>,
    ) -> Self {
        Self {
            name,
            doc,
            bounds: spec.kind.bounds(),
            default: default.and_then(|value| spec.kind.render(value)),
            default_note: spec.default_note,
            example: spec.example,
            required: spec.required,
        }
    }
}

/// The keys of a section, each with its value in TOML syntax if it is set.
pub type KeyValues = Vec<(&'static str, Option<String>)>;

/// A configuration section: a TOML table, or one element of an array of tables.
pub trait Section: Sized {
    /// The section's name in the TOML file.
    const NAME: &'static str;
    /// The lines of the section's doc comment, for the generated file.
    const DOC: &'static [&'static str];

    /// Returns the descriptions of all keys in declaration order.
    fn keys() -> Vec<Key>;

    /// Reads the section. Missing and invalid keys get their defaults, and errors are recorded in `fields`.
    fn read(fields: &mut TableReader<'_, '_>) -> Self;

    /// Returns each key with its value in TOML syntax, or `None` if unset. Secrets are hidden.
    fn values(&self) -> KeyValues;

    /// Returns the values for equality checks, in the order of [`Self::values`]. They include secrets and must never be
    /// displayed.
    fn compared(&self) -> Vec<Option<String>>;

    /// Returns the values as JSON for a Rego policy. Unset keys are null.
    fn json(&self) -> Vec<(&'static str, serde_json::Value)>;
}

/// Strips the `r#` prefix from a raw identifier such as `r#type`.
pub fn key_name(name: &'static str) -> &'static str {
    name.strip_prefix("r#").unwrap_or(name)
}

/// Returns the names of the environment variables for all keys of the section `S`.
pub fn variables_of<S: Section + Default>() -> Vec<String> {
    S::default().values().iter().map(|(key, _)| variable(S::NAME, key)).collect()
}

/// Returns the environment variable for a key, such as `TIDEGATE_HTTP_LISTEN` for `http.listen`.
pub fn variable(section: &str, key: &str) -> String {
    format!("{}{}_{}", PREFIX, section.to_uppercase(), key.to_uppercase())
}

/// Returns the values in `now` that differ from `before`, formatted as `section.key = value`.
///
/// Compares the values as they are shown, so one secret that replaces another is not listed. That suffices for a
/// comparison with the defaults, which have no secrets. Other callers must check for this case.
pub fn changes<S: Section>(now: &S, before: &S) -> Vec<String> {
    changed_values(S::NAME, now.values(), before.values())
}

/// Returns the keys that `table` sets to another value than `defaults`, each as `key = value`.
pub fn changed_keys<S: Section>(table: &S, defaults: &S) -> Vec<String> {
    let defaults = defaults.values();
    let values = table.values().into_iter().filter(|value| !defaults.contains(value));
    values.filter_map(|(key, value)| Some(format!("{key} = {}", value?))).collect()
}

/// Does the work of [`changes`] without generics, so that it is compiled only once.
fn changed_values(section: &str, now: KeyValues, before: KeyValues) -> Vec<String> {
    let mut lines = Vec::new();
    for ((key, value), (_, old_value)) in now.into_iter().zip(before) {
        if value == old_value {
            continue;
        }
        lines.push(match value {
            Some(value) => format!("{section}.{key} = {value}"),
            None => format!("{section}.{key} is not set"),
        });
    }
    lines
}

/// Defines a section's struct and implements `Default` and [`Section`] for it. The fields under `joined` are not
/// keys: only joining fills them.
///
/// Each key is written as `name: Type = default, spec;`, for example `priority: u32 = 5, key(Count(1, 9));`.
#[macro_export]
macro_rules! section {
    (
        $(#[doc = $doc:literal])*
        $name:literal => $Type:ident {
            $( $(#[doc = $key_doc:literal])* $key:ident: $KeyType:ty = $default:expr, $spec:expr; )*
        }
        $( joined { $( $(#[doc = $joined_doc:literal])* $joined:ident: $JoinedType:ty; )* } )?
    ) => {
        $(#[doc = $doc])*
        #[derive(Clone, Debug, PartialEq)]
        pub struct $Type {
            $( $(#[doc = $key_doc])* pub $key: $KeyType, )*
            $( $( $(#[doc = $joined_doc])* pub $joined: $JoinedType, )* )?
        }

        impl Default for $Type {
            fn default() -> Self {
                Self { $( $key: $default, )* $( $( $joined: Default::default(), )* )? }
            }
        }

        // The block keeps these imports out of the caller's module.
        const _: () = {
            use $crate::syntax::reader::TableReader;
            use $crate::syntax::table::{Key, KeyValues, Section, key_name};
            use $crate::syntax::value_types::ValueType;

            impl Section for $Type {
                const NAME: &'static str = $name;
                const DOC: &'static [&'static str] = &[$($doc),*];

                fn keys() -> Vec<Key> {
                    vec![ $( Key::new(key_name(stringify!($key)), vec![$($key_doc),*], &$spec, Some(&$default)), )* ]
                }

                fn read(fields: &mut TableReader<'_, '_>) -> Self {
                    Self {
                        $( $key: fields.take(key_name(stringify!($key)), &$spec).unwrap_or_else(|| $default), )*
                        $( $( $joined: Default::default(), )* )?
                    }
                }

                fn values(&self) -> KeyValues {
                    vec![ $( (key_name(stringify!($key)), ValueType::render(&$spec.kind, &self.$key)), )* ]
                }

                fn compared(&self) -> Vec<Option<String>> {
                    vec![ $( ValueType::comparison_key(&$spec.kind, &self.$key), )* ]
                }

                fn json(&self) -> Vec<(&'static str, serde_json::Value)> {
                    vec![ $( (key_name(stringify!($key)), ValueType::json(&$spec.kind, &self.$key)), )* ]
                }
            }
        };
    };
}
pub use section;
