//! Serves the gateway's status page and the cloud's web console from files embedded in the binary. [pure]
//!
//! ```text
//! common.js  style.css                 both
//! edge/      index.html  edge.js  …    GET / on a gateway
//! cloud/     index.html  cloud.js  …   GET / on a cloud process
//! *.d.ts     tsconfig*.json            only for deploy/check-console.sh
//! ```
//! The files are public and contain no data. The pages load their data from the API with the viewer's permissions.
//! Device data is rendered as text, never as HTML: no script here assigns markup, and [`POLICY`] makes the browser
//! block both markup assignment and foreign scripts.

use bytes::Bytes;
use hyper::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, HeaderName, HeaderValue, REFERRER_POLICY,
    X_CONTENT_TYPE_OPTIONS, X_FRAME_OPTIONS,
};
use hyper::{Response, StatusCode};

/// Content Security Policy: the pages may only load files from, and send requests to, their own origin. Framing is
/// forbidden, and Trusted Types prevent strings from becoming markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'none'; base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
                      trusted-types 'none'";

/// URL path prefix of the scripts, style sheets and images.
const DIR: &str = "/console/";

/// An embedded file as (name, content type, content).
type File = (&'static str, &'static str, &'static [u8]);

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";
const IMAGE: &str = "image/svg+xml";

const COMMON: [File; 3] = [
    ("style.css", STYLE, include_bytes!("style.css")),
    ("common.js", SCRIPT, include_bytes!("common.js")),
    ("icon.svg", IMAGE, include_bytes!("icon.svg")),
];

const EDGE: [File; 3] = [
    ("", HTML, include_bytes!("edge/index.html")),
    ("chart.js", SCRIPT, include_bytes!("edge/chart.js")),
    ("edge.js", SCRIPT, include_bytes!("edge/edge.js")),
];

const CLOUD: [File; 12] = [
    ("", HTML, include_bytes!("cloud/index.html")),
    ("cloud.js", SCRIPT, include_bytes!("cloud/cloud.js")),
    ("fleet.js", SCRIPT, include_bytes!("cloud/fleet.js")),
    ("devices.js", SCRIPT, include_bytes!("cloud/devices.js")),
    ("gateway.js", SCRIPT, include_bytes!("cloud/gateway.js")),
    ("plot.js", SCRIPT, include_bytes!("cloud/plot.js")),
    ("alerts.js", SCRIPT, include_bytes!("cloud/alerts.js")),
    ("models.js", SCRIPT, include_bytes!("cloud/models.js")),
    ("actions.js", SCRIPT, include_bytes!("cloud/actions.js")),
    ("rollouts.js", SCRIPT, include_bytes!("cloud/rollouts.js")),
    ("events.js", SCRIPT, include_bytes!("cloud/events.js")),
    ("records.js", SCRIPT, include_bytes!("cloud/records.js")),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Page {
    /// The gateway's status page.
    Edge,
    /// The cloud's web console.
    Cloud,
}

impl Page {
    fn files(self) -> &'static [File] {
        match self {
            Self::Edge => &EDGE,
            Self::Cloud => &CLOUD,
        }
    }

    /// Returns the response to a GET of `path`, or `None` if the page has no such file. The status is 304 if
    /// `if_none_match` is the file's ETag.
    pub fn respond(self, path: &str, if_none_match: Option<&HeaderValue>) -> Option<Response<Bytes>> {
        let name = if path == "/" { "" } else { path.strip_prefix(DIR).filter(|name| !name.is_empty())? };
        let (_, content_type, bytes) = self.files().iter().chain(&COMMON).find(|(of, ..)| *of == name)?;
        let tag = HeaderValue::from_str(&format!("\"{:08x}\"", crc32fast::hash(bytes))).ok()?;
        let is_cached = if_none_match == Some(&tag);
        let mut response = Response::new(if is_cached { Bytes::new() } else { Bytes::from_static(bytes) });
        if is_cached {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
        }
        let headers = response.headers_mut();
        headers.insert(ETAG, tag);
        for (name, value) in HEADERS {
            headers.insert(name, HeaderValue::from_static(value));
        }
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
        Some(response)
    }
}

/// Response headers for every embedded file. `no-cache` forces revalidation, so that a browser never runs an old script
/// against an upgraded API.
const HEADERS: [(HeaderName, &str); 7] = [
    (CACHE_CONTROL, "no-cache"),
    (CONTENT_SECURITY_POLICY, POLICY),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (X_FRAME_OPTIONS, "DENY"),
    (REFERRER_POLICY, "no-referrer"),
    (HeaderName::from_static("cross-origin-opener-policy"), "same-origin"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

#[cfg(test)]
mod tests {
    use super::*;

    /// Limit on the total size of both pages' files, because the binary has a size budget.
    const BYTES_MAX: usize = 145 << 10;

    fn text(page: Page, path: &str) -> String {
        String::from_utf8(page.respond(path, None).unwrap().into_body().to_vec()).unwrap()
    }

    #[test]
    fn console_pages_reference_existing_assets_and_have_no_inline_scripts() {
        for page in [Page::Edge, Page::Cloud] {
            let html = text(page, "/");
            let named = html.split("=\"/").skip(1).filter_map(|rest| rest.split('"').next());
            let named: Vec<&str> = named.filter(|name| name.starts_with("console/")).collect();
            assert!(named.len() >= 3, "{named:?}");
            for name in named {
                assert!(page.respond(&format!("/{name}"), None).is_some(), "{page:?} names /{name}");
            }
            let handles = |rest: &str| rest.trim_start_matches(|c: char| c.is_ascii_lowercase()).starts_with('=');
            assert!(!html.split(" on").skip(1).any(handles), "{page:?} has a handler that the policy forbids");
            assert!(!html.contains(" style=") && !html.contains("<script>"), "{page:?}");
            for (name, kind, _) in page.files().iter().chain(&COMMON).filter(|(_, kind, _)| *kind == SCRIPT) {
                let script = text(page, &format!("{DIR}{name}"));
                for from in script.split("from \"./").skip(1).filter_map(|rest| rest.split('"').next()) {
                    assert!(page.respond(&format!("{DIR}{from}"), None).is_some(), "{name} ({kind}) imports {from}");
                }
                for word in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("] {
                    assert!(!script.contains(word), "{name} has {word}");
                }
            }
        }
    }

    #[test]
    fn console_assets_have_security_and_caching_headers() {
        let response = Page::Edge.respond("/", None).unwrap();
        let headers = response.headers();
        assert!(headers[CONTENT_SECURITY_POLICY].to_str().unwrap().contains("frame-ancestors 'none'"));
        assert_eq!(headers[X_CONTENT_TYPE_OPTIONS], "nosniff");
        let again = Page::Edge.respond("/", headers.get(ETAG)).unwrap();
        assert_eq!((again.status(), again.body().len()), (StatusCode::NOT_MODIFIED, 0));
        for none in ["", "/console", "/console/", "/console/../x", "/console/cloud.js", "/x"] {
            assert!(Page::Edge.respond(none, None).is_none(), "{none}");
        }
    }

    #[test]
    fn console_assets_stay_within_size_limit() {
        let all = COMMON.iter().chain(&EDGE).chain(&CLOUD).map(|(.., bytes)| bytes.len()).sum::<usize>();
        assert!(all <= BYTES_MAX, "{all} bytes");
    }
}
