//! Splits query strings and percent-decodes the parts of a URL. `[pure]`

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use crate::rejection::{Rejection, RejectionKind};

/// Splits a query string into names and values, without decoding them. A parameter without `=` has an empty value.
pub fn query_pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

/// Percent-decodes the value of the query parameter `name`, and treats `+` as a space.
pub fn decode_query_value(name: &str, encoded: &str) -> Result<String, Rejection> {
    let encoded = encoded.replace('+', " ");
    percent_decode_str(&encoded).decode_utf8().map(Cow::into_owned).map_err(|_| {
        Rejection::new(RejectionKind::BadRequest, format!("query parameter {name:?} is not UTF-8 once percent-decoded"))
    })
}

/// Percent-decodes part of a URL path, where `+` has no special meaning.
pub fn decode_path(encoded: &str) -> Result<Cow<'_, str>, Rejection> {
    percent_decode_str(encoded)
        .decode_utf8()
        .map_err(|_| Rejection::new(RejectionKind::BadRequest, "the path is not UTF-8 once percent-decoded"))
}
