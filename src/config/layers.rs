//! Merges the documents that a gateway is assigned into one, and fills in their variables. [pure]
//!
//! Each document is one [`Layer`]. A later layer replaces single keys of an earlier one, and arrays of tables such as
//! `[[lane]]` as a whole, just as the result does with the local configuration. The cloud chooses the documents and the
//! labels, so the signed `[document]` section limits both: see [`Scope`].

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use regex_lite::Regex;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::overlay::{self, Header, PushedDocument, check_alone};
use super::problem::{ConfigErrors, Problem, SourceLocation, Warning};
use super::table::Section;

/// Maximum number of layers of one gateway.
pub const LAYERS_MAX: usize = 16;

/// The table within `[document]` that declares the variables.
pub(super) const VARIABLES: &str = "variables";

/// Starts each line of a merged document that names the origin of a key.
const SOURCE_MARK: &str = "# source: ";

/// A gateway's labels, by name.
pub type Labels = BTreeMap<String, String>;

/// The place of a document among those of a gateway. Layers apply in this order, and groups by name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Layer {
    Fleet,
    Group(Box<str>),
    Gateway,
}

impl Layer {
    /// Parses `fleet`, `group:NAME` or `gateway`.
    pub fn parse(text: &str) -> Result<Self, String> {
        match (text, text.strip_prefix("group:")) {
            ("fleet", _) => Ok(Self::Fleet),
            ("gateway", _) => Ok(Self::Gateway),
            (_, Some(group)) => super::gateway_name(group).map(|group| Self::Group(group.into())),
            _ => Err(format!("{text:?} is not a layer; write \"fleet\", \"group:NAME\" or \"gateway\"")),
        }
    }
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fleet => f.write_str("fleet"),
            Self::Group(group) => write!(f, "group:{group}"),
            Self::Gateway => f.write_str("gateway"),
        }
    }
}

impl TryFrom<String> for Layer {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text)
    }
}

impl From<Layer> for String {
    fn from(layer: Layer) -> Self {
        layer.to_string()
    }
}

/// The values that the signer of a document allows for a variable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Allowed {
    Values(Vec<String>),
    /// A regular expression that must match the whole value.
    Pattern(String),
}

impl Allowed {
    fn parse(value: &Value) -> Result<Self, String> {
        let list = |items: &Vec<Value>| items.iter().map(|item| item.as_str().map(str::to_owned)).collect();
        match (value.as_str(), value.as_array().and_then(list)) {
            // A pattern that is valid by itself cannot close the group around it.
            (Some(pattern), _) => match Regex::new(pattern) {
                Ok(_) => Ok(Self::Pattern(pattern.to_owned())),
                Err(e) => Err(format!("is not a regular expression: {e}")),
            },
            (_, Some(values)) => Ok(Self::Values(values)),
            _ => Err("must list the allowed values, or be a regular expression for them".to_owned()),
        }
    }

    fn allows(&self, value: &str) -> bool {
        match self {
            Self::Values(values) => values.iter().any(|allowed| allowed == value),
            Self::Pattern(pattern) => Regex::new(&format!(r"\A(?:{pattern})\z")).is_ok_and(|all| all.is_match(value)),
        }
    }
}

/// Where a document may be used, according to its signer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scope {
    pub layer: Layer,
    /// The gateways that a document of the gateway layer is for.
    pub gateways: Vec<String>,
    /// The layers without which a gateway rejects the document.
    pub needs: Vec<Layer>,
    pub variables: BTreeMap<String, Allowed>,
}

impl Scope {
    /// Checks that `gateway` may run the document among `layers` with `labels`. The error continues a sentence about
    /// the document.
    pub fn check(&self, gateway: &str, layers: &[Layer], labels: &Labels) -> Result<(), String> {
        if self.layer == Layer::Gateway && !self.gateways.iter().any(|named| named == gateway) {
            return Err(format!("is for {}, not for {gateway}; push a document of its own", self.gateways.join(", ")));
        }
        if let Some(missing) = self.needs.iter().find(|needed| !layers.contains(needed)) {
            let own = &self.layer;
            return Err(format!("needs the layer {missing}; push that layer, or push the {own} layer again"));
        }
        for (name, allowed) in &self.variables {
            let remedy = format!("tidegate gateways set {gateway} --label {name}=VALUE");
            let value = labels.get(name).ok_or_else(|| format!("needs the label {name}; run: {remedy}"))?;
            if !allowed.allows(value) {
                return Err(format!(
                    "does not allow the label {name} = {value:?}; allow it in [document.variables], or run: {remedy}"
                ));
            }
        }
        Ok(())
    }
}

/// A parsed document.
#[derive(Clone)]
pub struct LayerDocument {
    pub header: Header,
    pub scope: Scope,
    text: String,
    /// Everything but `[document]`.
    settings: Table,
}

impl LayerDocument {
    /// Parses a document, and checks its `[document]` section and that it declares the variables that it uses.
    pub fn parse(name: &str, text: &str) -> Result<Self, ConfigErrors> {
        let error = |key: &str, text: String| {
            let location = SourceLocation::File(name.to_owned());
            ConfigErrors::new(vec![Problem { location, key: key.to_owned(), text }])
        };
        let header = Header::of(name, text)?;
        let mut settings: Table = text.parse().map_err(|e: toml::de::Error| {
            // Our own parser names the line and the key.
            check_alone(PushedDocument { name, text }).err().unwrap_or_else(|| error("", e.message().to_owned()))
        })?;
        let declared = settings.remove(Header::NAME).and_then(|section| section.get(VARIABLES).cloned());
        let mut variables = BTreeMap::new();
        if let Some(declared) = &declared {
            let table = declared.as_table().ok_or_else(|| error("document.variables", "must be a table".to_owned()))?;
            for (name, value) in table {
                let allowed = Allowed::parse(value).map_err(|why| error(&format!("document.variables.{name}"), why))?;
                variables.insert(name.clone(), allowed);
            }
        }
        let names = variables.keys().map(|name| (name.clone(), String::new())).collect();
        substitute(&mut Value::Table(settings.clone()), &names).map_err(|why| error("", why))?;
        let layer = match (&header.group, header.gateways.is_empty()) {
            (None, true) => Layer::Fleet,
            (None, false) => Layer::Gateway,
            (Some(group), true) => Layer::parse(&format!("group:{group}")).map_err(|e| error("document.group", e))?,
            (Some(_), false) => return Err(error("document.group", "excludes gateways; keep one of them".to_owned())),
        };
        let needs = header.needs.iter().map(|needed| Layer::parse(needed)).collect::<Result<_, _>>();
        let needs = needs.map_err(|why| error("document.needs", why))?;
        let scope = Scope { layer, gateways: header.gateways.clone(), needs, variables };
        Ok(Self { header, scope, text: text.to_owned(), settings })
    }

    /// Validates the settings as far as that is possible without a gateway, and returns the warnings.
    ///
    /// A key with a variable, or with a lane from a needed layer, is left to [`merge`] and the check of its result.
    pub fn check(&self, name: &str) -> Result<Vec<Warning>, ConfigErrors> {
        let is_open = |problem: &Problem| match problem.location {
            _ if !self.scope.needs.is_empty() && problem.key.ends_with("lane") && problem.key != "lane" => true,
            SourceLocation::At { line, .. } => {
                self.text.lines().nth(line.saturating_sub(1)).is_some_and(|line| line.contains("${"))
            }
            _ => false,
        };
        match check_alone(PushedDocument { name, text: &self.text }) {
            Ok(checked) => Ok(checked.warnings),
            Err(errors) => match errors.problems().iter().filter(|p| !is_open(p)).cloned().collect::<Vec<_>>() {
                certain if certain.is_empty() => Ok(Vec::new()),
                certain => Err(ConfigErrors::new(certain)),
            },
        }
    }

    /// Returns whether `other` differs at most in its version, its comments and its layout.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        (&self.scope, &self.settings, self.header.expires) == (&other.scope, &other.settings, other.header.expires)
    }

    /// Returns each setting as a key, such as `log.level` or `bridge[1].url`, and its value in TOML.
    pub fn values(&self) -> BTreeMap<String, SettingValue> {
        let mut values = BTreeMap::new();
        let mut add = |prefix: String, table: &Value| {
            for (key, value) in table.as_table().into_iter().flatten() {
                let is_secret = ["token", "password"].contains(&key.as_str());
                values.insert(format!("{prefix}.{key}"), SettingValue { text: value.to_string(), is_secret });
            }
        };
        for (section, value) in &self.settings {
            match value.as_array() {
                Some(tables) => (1..).zip(tables).for_each(|(n, table)| add(format!("{section}[{n}]"), table)),
                None => add(section.clone(), value),
            }
        }
        values
    }

    /// Names the document for people, as in "group:plant-7 layer, version 12".
    pub fn label(&self) -> String {
        format!("{} layer, version {}", self.scope.layer, self.header.version.unwrap_or_default())
    }

    /// Returns the label of the layer that has set `key`, if this document, or a result of [`merge`], sets it.
    pub fn source_of(&self, key: &str) -> Option<String> {
        let section = key.split(['.', ' ', '[']).next().unwrap_or_default();
        let key = match self.settings.get(section)? {
            Value::Table(table) => table.get(key.split_once('.')?.1).map(|_| key)?,
            _ => section,
        };
        let marks = self.text.lines().map_while(|line| line.strip_prefix(SOURCE_MARK)?.split_once(": "));
        Some(marks.into_iter().find(|(of, _)| *of == key).map_or_else(|| self.label(), |(_, label)| label.to_owned()))
    }
}

/// A value in TOML syntax. `Display` hides a secret.
#[derive(Clone, PartialEq, Eq)]
pub struct SettingValue {
    text: String,
    is_secret: bool,
}

impl fmt::Display for SettingValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_secret { "(hidden)" } else { &self.text })
    }
}

/// Returns the one document that `gateway` runs for `documents`, which must be in the order of their layers.
///
/// It has the highest version among them. The error names the document that may not be used, and the remedy.
pub fn merge(documents: &[&LayerDocument], gateway: &str, labels: &Labels) -> Result<String, String> {
    let layers: Vec<Layer> = documents.iter().map(|document| document.scope.layer.clone()).collect();
    if layers.len() > LAYERS_MAX || !layers.is_sorted_by(|a, b| a < b) {
        return Err(format!("a gateway runs at most {LAYERS_MAX} layers, each once and in order; use fewer groups"));
    }
    let (mut merged, mut sources) = (Table::new(), BTreeMap::new());
    for document in documents {
        let about = |why: String| format!("the {}, {why}", document.label());
        document.scope.check(gateway, &layers, labels).map_err(about)?;
        if documents.len() == 1 && !document.text.contains("${") {
            // Errors can then name the lines of the operator's file.
            return Ok(document.text.clone());
        }
        for (section, value) in &document.settings {
            let mut value = value.clone();
            substitute(&mut value, labels).map_err(about)?;
            match (merged.entry(section).or_insert_with(|| Table::new().into()), value) {
                (Value::Table(below), Value::Table(table)) => {
                    for key in table.keys() {
                        overlay::others(section, key).for_each(|other| drop(below.remove(other)));
                        sources.insert(format!("{section}.{key}"), document.label());
                    }
                    below.extend(table);
                }
                (below, value) => {
                    *below = value;
                    sources.insert(section.clone(), document.label());
                }
            }
        }
    }
    let mut text = String::new();
    for (key, label) in sources {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{SOURCE_MARK}{}: {label}", key.escape_default());
    }
    let version = documents.iter().filter_map(|document| document.header.version).max().unwrap_or(1);
    Ok(format!("{text}{merged}\n[{}]\nversion = {version}\n", Header::NAME))
}

/// Reads a result of [`merge`], in which `${` no longer starts a variable.
pub fn parse_merged(text: &str) -> Option<LayerDocument> {
    let document = LayerDocument::parse("document", &text.replace("${", "$${")).ok()?;
    let mut settings: Table = text.parse().ok()?;
    settings.remove(Header::NAME);
    Some(LayerDocument { settings, ..document })
}

/// Replaces each `${NAME}` in the strings of `value` with that label, and `$${` with `${`.
///
/// This happens after parsing, so a label cannot add a key.
fn substitute(value: &mut Value, labels: &Labels) -> Result<(), String> {
    match value {
        Value::Table(table) => table.iter_mut().try_for_each(|(_, value)| substitute(value, labels)),
        Value::Array(items) => items.iter_mut().try_for_each(|item| substitute(item, labels)),
        Value::String(text) => {
            let (mut done, mut rest) = (String::new(), text.as_str());
            while let Some((before, after)) = rest.split_once("${") {
                let (insert, tail) = match before.ends_with('$') {
                    true => ("{", after),
                    false => {
                        let found = after.split_once('}').and_then(|(name, tail)| Some((&**labels.get(name)?, tail)));
                        // The text may be a password, so it is not quoted.
                        found.ok_or(
                            "uses a variable that it does not declare; list the allowed values in \
                             [document.variables], or write $${ for the characters ${",
                        )?
                    }
                };
                done.extend([before, insert]);
                rest = tail;
            }
            *text = done + rest;
            Ok(())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLEET: &str = "[log]\nlevel = \"warn\"\n[http]\nmax_batch = 5\nmax_body = \"1MiB\"\n\
                         [[lane]]\nname = \"a\"\n[[lane]]\nname = \"b\"\n[document]\nversion = 3\n";
    const GROUP: &str = "[http]\nmax_batch = 6\n[[lane]]\nname = \"c\"\n\
                         [document]\nversion = 1\ngroup = \"north\"\nneeds = [\"fleet\"]\n";
    const OWN: &str = "[http]\nmax_batch = 7\n[document]\nversion = 2\ngateways = [\"press-7\"]\n";
    const BRIDGE: &str = "[[bridge]]\nname = \"plc\"\nurl = \"mqtt://${host}:1883\"\ntopics = [\"${line}/#\"]\n\
                          [document]\nversion = 4\n[document.variables]\nhost = '10\\.0\\.\\d+\\.1|plc'\nline = [\"a\"]\n";

    fn merged(texts: &[&str], gateway: &str, labels: &[(&str, &str)]) -> Result<LayerDocument, String> {
        let documents: Vec<_> = texts.iter().map(|text| LayerDocument::parse("test", text).unwrap()).collect();
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        merge(&documents.iter().collect::<Vec<_>>(), gateway, &labels).map(|text| parse_merged(&text).unwrap())
    }

    fn error(texts: &[&str], gateway: &str, labels: &[(&str, &str)]) -> String {
        merged(texts, gateway, labels).err().unwrap()
    }

    #[test]
    fn later_layers_replace_keys_and_whole_arrays() {
        let all = merged(&[FLEET, GROUP, OWN], "press-7", &[]).unwrap();
        let line = |(key, value): (String, SettingValue)| format!("{key} = {value} ({})", all.source_of(&key).unwrap());
        assert_eq!(
            all.values().into_iter().map(line).collect::<Vec<_>>(),
            [
                "http.max_batch = 7 (gateway layer, version 2)",
                "http.max_body = \"1MiB\" (fleet layer, version 3)",
                "lane[1].name = \"c\" (group:north layer, version 1)",
                "log.level = \"warn\" (fleet layer, version 3)",
            ]
        );
        assert_eq!((all.header.version, all.source_of("http.max_memory")), (Some(3), None));
    }

    #[test]
    fn missing_foreign_repeated_and_reordered_layers_are_rejected() {
        assert!(error(&[GROUP], "press-7", &[]).contains("needs the layer fleet"));
        assert!(error(&[FLEET, OWN], "press-8", &[]).contains("is for press-7, not for press-8"));
        assert!(error(&[OWN, FLEET], "press-7", &[]).contains("in order"));
        assert!(error(&[FLEET, FLEET], "press-7", &[]).contains("each once"));
    }

    #[test]
    fn variables_take_only_allowed_values() {
        let filled = merged(&[BRIDGE], "n", &[("host", "10.0.3.1"), ("line", "a")]).unwrap();
        assert_eq!(filled.values()["bridge[1].url"].to_string(), "\"mqtt://10.0.3.1:1883\"");
        for host in ["10.0.3.1.example", "other-plc", "plc\n"] {
            assert!(error(&[BRIDGE], "n", &[("host", host), ("line", "a")]).contains("does not allow"), "{host}");
        }
        assert!(error(&[BRIDGE], "n", &[("host", "plc"), ("line", "b")]).contains("line = \"b\""));
        assert!(error(&[BRIDGE], "n", &[("line", "a")]).contains("tidegate gateways set n --label host="));
    }

    #[test]
    fn label_stays_inside_its_string() {
        let open = "[log]\nlevel = \"${x}$${x}\"\n[document]\nversion = 1\n[document.variables]\nx = '(?s).*'\n";
        let filled = merged(&[open], "n", &[("x", "a\"\nb = \"${x}")]).unwrap();
        assert_eq!(filled.settings["log"].as_table().unwrap().len(), 1);
        assert_eq!(filled.settings["log"]["level"].as_str(), Some("a\"\nb = \"${x}${x}"));
    }

    #[test]
    fn undeclared_variable_is_an_error() {
        let errors = LayerDocument::parse("test", "[log]\nlevel = \"${level}\"\n").err().unwrap();
        assert!(errors.to_string().contains("[document.variables]"), "{errors}");
    }

    #[test]
    fn check_reports_other_errors_beside_variables() {
        assert!(LayerDocument::parse("test", BRIDGE).unwrap().check("test").is_ok());
        let misspelled = LayerDocument::parse("test", &format!("[log]\nlevle = \"warn\"\n{BRIDGE}")).unwrap();
        let errors = misspelled.check("test").unwrap_err().to_string();
        assert!(errors.contains("levle") && errors.contains("level") && !errors.contains("local setting"), "{errors}");
    }
}
