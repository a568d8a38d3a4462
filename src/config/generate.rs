//! Generates the annotated `config/edge.toml` from the key tables. `config/cloud.toml` uses the same parts.
//!
//! A unit test checks that the files are current. `TIDEGATE_REWRITE_CONFIG=1 cargo test --lib config` rewrites them.

use std::fmt::Write as _;

use crate::edge;
use crate::shared::log::Log;
use crate::syntax::table::{Key, Section};

/// The form in which a section's header is written.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Header {
    /// A single table, such as `[http]`.
    Table,
    /// An array of tables, such as `[[lane]]`.
    Array,
    /// A commented-out array of tables, such as `#[[cluster]]`, whose keys are all commented out too.
    ArrayInComment,
}

/// Generates an `edge.toml` that documents every key and its default.
pub fn edge() -> String {
    let mut out = head("a gateway", "edge", "src/config/edge");
    section::<edge::Gateway>(&mut out, Header::Table);
    section::<edge::Http>(&mut out, Header::Table);
    section::<edge::Mqtt>(&mut out, Header::Table);
    section::<edge::Tls>(&mut out, Header::Table);
    section::<edge::Identity>(&mut out, Header::Table);
    section::<edge::Mapping>(&mut out, Header::ArrayInComment);
    section::<edge::Bridge>(&mut out, Header::ArrayInComment);
    section::<edge::Modbus>(&mut out, Header::ArrayInComment);
    section::<edge::Inference>(&mut out, Header::ArrayInComment);
    section::<edge::Series>(&mut out, Header::ArrayInComment);
    section::<edge::Alert>(&mut out, Header::ArrayInComment);
    section::<edge::Summary>(&mut out, Header::ArrayInComment);
    section::<edge::Commands>(&mut out, Header::Table);
    section::<edge::State>(&mut out, Header::Table);
    section::<edge::Outbox>(&mut out, Header::Table);
    section::<edge::Uplink>(&mut out, Header::Table);
    out.push_str(concat!(
        "\n# Put lanes for specific event types before the catch-all lane, for example:\n",
        "#[[lane]]\n#name = \"alarms\"\n#types = [\"*.alarm\"]\n",
    ));
    section::<edge::Lane>(&mut out, Header::Array);
    section::<edge::Downlink>(&mut out, Header::Table);
    section::<edge::Models>(&mut out, Header::Table);
    section::<edge::Model>(&mut out, Header::ArrayInComment);
    section::<Log>(&mut out, Header::Table);
    out
}

/// Returns the comment at the top of the file for the command `tidegate MODE`. `source` is the folder of its keys.
pub fn head(side: &str, mode: &str, source: &str) -> String {
    format!(
        "\
# Tidegate on {side}: tidegate {mode} --config {mode}.toml
#
# This file lists every key. A line \"#key = value\" shows the default, or an example if marked as one.
# Remove the # to change a value. Unknown keys are errors; \"tidegate config check {mode}.toml\" lists all problems.
#
# Sizes:      \"64KiB\" \"512MB\" \"2GiB\", or a plain number of bytes.
# Durations:  \"500ms\" \"30s\" \"10min\" \"1h\" \"7d\".
# Paths:      relative paths are resolved from the directory in which tidegate is started.
# Variables:  TIDEGATE_HTTP_LISTEN sets http.listen, and likewise for every key outside of [[ ]] tables.
#             Separate list items with commas. A variable overrides the file; an empty one is ignored.
#
# Generated from {source}/ by: TIDEGATE_REWRITE_CONFIG=1 cargo test --lib config
"
    )
}

pub fn section<S: Section>(out: &mut String, header: Header) {
    keys::<S>(out, header, &S::keys());
}

/// Writes the comment and the header of the section `S`, and then `keys`.
pub fn keys<S: Section>(out: &mut String, header: Header, keys: &[Key]) {
    out.push('\n');
    if let Some((first, rest)) = S::DOC.split_first() {
        // Drop the section's name from the first line, because the header follows below.
        let first = first.split_once(": ").map_or(*first, |(_, text)| text);
        comment(out, &capitalized(first));
        for line in rest {
            comment(out, line);
        }
    }
    let name = S::NAME;
    out.push_str(&match header {
        Header::Table => format!("[{name}]\n"),
        Header::Array => format!("[[{name}]]\n"),
        Header::ArrayInComment => format!("#[[{name}]]\n"),
    });
    for key in keys {
        out.push('\n');
        write_key(out, key, header);
    }
}

fn write_key(out: &mut String, key: &Key, header: Header) {
    for line in &key.doc {
        comment(out, line);
    }
    let mut facts: Vec<String> = key.bounds.iter().cloned().collect();
    if let Some(note) = key.default_note {
        facts.push(format!("Default: {note}."));
    } else if key.required {
        facts.push("Must be set.".to_owned());
    } else if key.default.as_deref().is_none_or(|default| default == "[]") {
        facts.push("Not set by default; an example:".to_owned());
    }
    if !facts.is_empty() {
        comment(out, &facts.join(" "));
    }
    let value = key.example.or(key.default.as_deref()).unwrap_or("\"\"");
    // A key is commented out, unless its table would be invalid without it.
    let mark = if key.required && header != Header::ArrayInComment { "" } else { "#" };
    // Writing to a string cannot fail.
    let _ = writeln!(out, "{mark}{} = {value}", key.name);
}

fn comment(out: &mut String, line: &str) {
    let _ = writeln!(out, "# {}", line.trim());
}

fn capitalized(line: &str) -> String {
    let mut chars = line.trim().chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::edge::EdgeConfig;
    use crate::syntax::document::Document;
    use crate::syntax::env::Env;
    use crate::testing::{compare, each_setting_loads};

    #[test]
    fn example_edge_config_equals_the_text_generated_from_setting_definitions() {
        compare("edge.toml", &edge());
    }

    #[test]
    fn example_edge_config_equals_the_defaults() {
        let env = Env::empty().on_host("edge");
        let (edge, warnings) = EdgeConfig::read(&Document::new("edge.toml", edge()), &env).unwrap();
        assert_eq!((edge.effective(), warnings), (EdgeConfig::default().effective(), vec![]));
    }

    #[test]
    fn every_example_setting_loads_when_uncommented() {
        let env = Env::empty().on_host("edge");
        let text = edge().replace("#[[lane]]\n#name = \"alarms\"\n#types = [\"*.alarm\"]\n", "");
        // A lane with a type filter needs a catch-all lane for the remaining events.
        let text = text + "\n[[lane]]\nname = \"rest\"\n";
        let text = text.replace("#types = [\"*.alarm\"]", "types = [\"*.alarm\"]");
        // Required keys of tables that are entirely commented out.
        let mapping = ("#[[mapping]]", "#topic = ", "[[mapping]]\ntopic = \"{plant}/{device}\"");
        let bridge_url =
            ("#[[bridge]]", "#url = \"mqtt", "[[bridge]]\nurl = \"mqtt://b\"\nname = \"b\"\nuser_name = \"u\"");
        let modbus = ("#[[modbus]]", "#url = \"tcp", "[[modbus]]\nurl = \"rtu:///dev/x\"\nname = \"m\"\nvalues = []");
        let model = ("#[[model]]", "#name = \"press-anomaly", "[[model]]\nname = \"m\"");
        let inference = ("#[[inference]]", "#model = ", "[[inference]]\nmodel = \"m\"");
        let alert = ("#[[alert]]", "#name = \"freezer", "[[alert]]\nname = \"a\"\nseries = \"t\"\nabove = 0");
        let text = [mapping, bridge_url, modbus, inference, alert, model].iter().fold(
            text,
            |text, (header, required, set)| {
                text.replacen(header, set, 1).replacen(required, &format!("#- {required}"), 1)
            },
        );
        let text = text
            .replacen("#name = \"old", "#- name = \"old", 1)
            .replacen("#name = \"press-7", "#- name = \"press-7", 1)
            .replacen("#[[series]]", "[[series]]", 1)
            .replacen("#[[summary]]", "[[summary]]", 1)
            .replacen("#series = \"temp", "#- series = \"temp", 1)
            .replacen("#above = ", "#- above = ", 1)
            .replacen("#values = ", "#- values = ", 1)
            .replacen("#user_name", "#- user_name", 1)
            .replace("#lane = \"telemetry\"", "#lane = \"rest\"");
        let load = |text: &str| {
            let read = EdgeConfig::read(&Document::new("edge.toml", text.to_owned()), &env);
            read.map(|(config, _)| config.effective())
        };
        each_setting_loads(&text, load, &load(&text).unwrap());
    }
}
