//! Creates operators' tokens, and edits the text of the operators file. `[pure]`

use super::bundle::SignedBundle;
use tidegate_fleet::artifact::Sha256Digest;
use tidegate_fleet::join::{Fingerprint, JoinToken, SharedSecret};

#[derive(Debug, PartialEq, thiserror::Error)]
pub enum EditError {
    #[error("{}; fix the file first", .0.message())]
    Syntax(Box<toml::de::Error>),
    #[error("the operator {name} already exists; choose another name, or remove that one first")]
    Exists { name: String },
    #[error("there is no operator {name}; check the spelling")]
    Unknown { name: String },
    #[error("it does not have one line per operator; edit it by hand")]
    UnsupportedFormat,
}

/// Returns a token for `tidegate operators login` at the API on `api_port`. The whole text is the operator's bearer
/// token.
pub fn login_token(
    SignedBundle { bundle, signer }: &SignedBundle,
    api_port: u16,
    secret: SharedSecret,
) -> Option<String> {
    JoinToken::for_operator(bundle, Fingerprint::of_key(signer), api_port, secret).map(|token| token.reveal())
}

/// Returns `text` with one more operator.
pub fn add(text: &str, name: &str, role: &str, token: &str) -> Result<String, EditError> {
    if lists(text, name)? {
        return Err(EditError::Exists { name: name.to_owned() });
    }
    let end = if text.is_empty() || text.ends_with('\n') { "" } else { "\n" };
    let hash = Sha256Digest::of(token.as_bytes());
    let new = format!("{text}{end}{name:?} = {{ role = {role:?}, token = \"{hash}\" }}\n");
    if lists(&new, name) == Ok(true) { Ok(new) } else { Err(EditError::UnsupportedFormat) }
}

/// Returns `text` without the line of an operator.
pub fn remove(text: &str, name: &str) -> Result<String, EditError> {
    if !lists(text, name)? {
        return Err(EditError::Unknown { name: name.to_owned() });
    }
    let new: String = text.split_inclusive('\n').filter(|line| lists(line, name) != Ok(true)).collect();
    let mut wanted: toml::Table = text.parse().unwrap_or_default();
    wanted.remove(name);
    if new.parse::<toml::Table>().is_ok_and(|new| new == wanted) { Ok(new) } else { Err(EditError::UnsupportedFormat) }
}

/// Returns `text` with each operator as a comment, which still shows who had which role.
pub fn disable_all(text: &str) -> String {
    let mut disabled = String::new();
    for line in text.lines() {
        let mark = if line.is_empty() || line.starts_with('#') { "" } else { "# " };
        disabled += &format!("{mark}{line}\n");
    }
    disabled
}

fn lists(text: &str, name: &str) -> Result<bool, EditError> {
    let table = text.parse::<toml::Table>().map_err(|error| EditError::Syntax(Box::new(error)))?;
    Ok(table.contains_key(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_file_edits_change_only_the_named_operator() {
        let before = "# the team\nanna = \"00\" # away";
        let added = add(before, "ben@plant.example", "viewer", "t").unwrap();
        let hash = Sha256Digest::of(b"t").to_string();
        assert_eq!(added.parse::<toml::Table>().unwrap()["ben@plant.example"]["token"].as_str(), Some(&*hash));
        assert_eq!(remove(&added, "ben@plant.example").unwrap(), format!("{before}\n"));
        assert!(add(&added, "anna", "admin", "t").unwrap_err().to_string().contains("already exists"));
        assert!(remove(&added, "ben").unwrap_err().to_string().contains("no operator ben"));
        let tables = "[anna]\nrole = \"viewer\"\n";
        for edited in [add(tables, "ben", "admin", "t"), remove(tables, "anna")] {
            assert!(edited.unwrap_err().to_string().contains("by hand"));
        }
    }
}
