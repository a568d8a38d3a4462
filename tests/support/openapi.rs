//! Checks an API against its `/openapi.json` with schemathesis, using valid and invalid requests.

use std::process::Command;

use super::python::python;
use super::{seeds, size};

/// Schemathesis checks: no 5xx, and no undocumented status, media type, field or method.
const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,response_headers_conformance,\
                      response_schema_conformance,unsupported_method,allow_header_conformance";

/// A schemathesis hook that sends NDJSON and CSV bodies unchanged.
const HOOKS: &str = "import schemathesis

@schemathesis.serializer(\"application/x-ndjson\", \"text/csv\")
def ndjson(context, value):
    return value.encode(errors=\"replace\") if isinstance(value, str) else repr(value).encode()
";

/// Asserts that every response from `url`, such as `http://127.0.0.1:8800`, matches the OpenAPI description. `left_out`
/// holds schemathesis options that exclude endless streams.
pub fn check(url: &str, left_out: &[&str]) {
    let url = format!("{url}/openapi.json");
    let examples = size(5, 50).to_string();
    let run =
        ["-m", "schemathesis.cli", "run", &url, "--checks", CHECKS, "--max-examples", &examples, "--workers", "1"];
    let seed = seeds(1).start.to_string();
    let more = ["--phases", "examples,coverage,fuzzing", "--no-shrink", "--seed", &seed];
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("hooks.py"), HOOKS).unwrap();
    let mut command = Command::new(python());
    command.args(run).args(more).args(left_out).env("SCHEMATHESIS_HOOKS", "hooks").current_dir(dir.path());
    let out = command.output().unwrap();
    let text = String::from_utf8_lossy(&out.stdout);
    assert!(out.status.success(), "{text}{}", String::from_utf8_lossy(&out.stderr));
}
