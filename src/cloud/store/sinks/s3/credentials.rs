//! Finds the credentials for a bucket: in the configuration, else in the environment, else in AWS's credentials file.
//!
//! Only that file can renew all three parts of credentials that expire. No other source is tried, so no request goes to
//! a metadata service.

use std::path::Path;

use rusty_s3::Credentials;

use crate::sinks::bucket::BucketError;
use crate::sinks::http;
use tidegate_cloud_config::FilesSink;
use tidegate_common::sys::files;

/// Enough for hundreds of profiles with session tokens.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// `variable` returns the value of an environment variable.
pub fn load(config: &FilesSink, variable: impl Fn(&str) -> Option<String>) -> Result<Credentials, BucketError> {
    let variable = |name| variable(name).filter(|value| !value.is_empty());
    let Some(id) = config.access_key.clone().or_else(|| variable("AWS_ACCESS_KEY_ID")) else {
        let path = variable("AWS_SHARED_CREDENTIALS_FILE").ok_or(BucketError::NoKey)?;
        return read_profile(Path::new(&path), variable("AWS_PROFILE").as_deref().unwrap_or("default"));
    };
    let secret = match &config.secret_key_file {
        Some(path) => http::secret(path)
            .map_err(|reason| BucketError::Secret { path: path.clone(), reason: reason.to_string() })?,
        None => variable("AWS_SECRET_ACCESS_KEY").ok_or(BucketError::NoKey)?,
    };
    // The session token is only valid with the access key from the environment.
    Ok(assemble(id, secret, variable("AWS_SESSION_TOKEN").filter(|_| config.access_key.is_none())))
}

fn read_profile(path: &Path, profile: &str) -> Result<Credentials, BucketError> {
    let failed = |reason| BucketError::CredentialsFile { path: path.to_owned(), reason };
    let text = files::read_text_prefix(path, FILE_BYTES_MAX).map_err(|error| failed(error.to_string()))?;
    let heading = format!("[{profile}]");
    let after_heading = text.lines().map(str::trim).skip_while(|line| *line != heading).skip(1);
    let section = after_heading.take_while(|line| !line.starts_with('['));
    let settings: Vec<_> = section.filter_map(|line| line.split_once('=')).collect();
    let optional = |name: &str| {
        let (_, value) = settings.iter().find(|(key, _)| key.trim().eq_ignore_ascii_case(name))?;
        Some(value.trim().to_owned()).filter(|value| !value.is_empty())
    };
    let required = |name| optional(name).ok_or_else(|| failed(format!("it has no {name} under {heading}")));
    Ok(assemble(required("aws_access_key_id")?, required("aws_secret_access_key")?, optional("aws_session_token")))
}

fn assemble(id: String, secret: String, token: Option<String>) -> Credentials {
    match token {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_file_gives_all_parts_of_the_chosen_profile() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "[default]\naws_access_key_id=first\naws_secret_access_key=1\n\n\
            [plant]\r\n# renewed hourly\r\naws_access_key_id = second\r\naws_secret_access_key = 2\r\n\
            aws_session_token = dG9rZW4=\r\n";
        std::fs::write(file.path(), text).unwrap();
        let load_with = |variables: &[(&str, &str)]| {
            let path = [("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap())];
            let variable = |name: &str| Some(variables.iter().chain(&path).find(|(key, _)| *key == name)?.1.to_owned());
            load(&FilesSink::default(), variable).map_err(|error| error.to_string())
        };
        assert_eq!(load_with(&[]), Ok(Credentials::new("first", "1")));
        assert_eq!(load_with(&[("AWS_PROFILE", "plant")]), Ok(Credentials::new_with_token("second", "2", "dG9rZW4=")));
        assert!(load_with(&[("AWS_PROFILE", "other")]).unwrap_err().contains("no aws_access_key_id under [other]"));
        let in_environment = [("AWS_ACCESS_KEY_ID", "third"), ("AWS_SECRET_ACCESS_KEY", "3")];
        assert_eq!(load_with(&in_environment), Ok(Credentials::new("third", "3")));
    }
}
