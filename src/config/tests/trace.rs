//! Loads the `[trace]` section of both files.

use crate::cloud::CloudConfig;
use crate::edge::EdgeConfig;
use crate::syntax::document::Document;
use crate::syntax::env::Env;

#[test]
fn trace_collector_is_rejected_without_the_otlp_feature() {
    let text = "[trace]\notlp = \"http://collector\"\n";
    let env = Env::empty().on_host("edge");
    let edge = EdgeConfig::read(&Document::new("edge.toml", text.to_owned()), &env).map(|(c, _)| c.trace.otlp);
    let cloud = CloudConfig::read(&Document::new("cloud.toml", text.to_owned()), &env).map(|(c, _)| c.trace.otlp);
    for (file, read) in [("edge", edge), ("cloud", cloud)] {
        if cfg!(feature = "otlp") {
            assert_eq!(read.unwrap().as_deref(), Some("http://collector:4318"));
        } else {
            let refused = read.unwrap_err().to_string();
            assert!(refused.contains(&format!("{file}.toml:2:8: trace.otlp: this build")), "{refused}");
            assert!(refused.contains("--features otlp"), "{refused}");
        }
    }
}

#[test]
fn trace_collector_tls_and_token_settings_are_validated() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let read = |keys: String| {
        let env = Env::empty().on_host("edge");
        let document = |name| Document::new(name, format!("[trace]\n{keys}"));
        let edge = EdgeConfig::read(&document("edge.toml"), &env).map(|(_, warnings)| warnings);
        let cloud = CloudConfig::read(&document("cloud.toml"), &env).map(|(_, warnings)| warnings);
        [edge, cloud].map(|read| read.map(|warnings| format!("{warnings:?}")))
    };
    // A missing token file is only a warning, because it may be mounted later.
    for said in read(format!("token_file = {path:?}\n")) {
        assert!(said.unwrap().contains("no spans are sent until it can"));
    }
    std::fs::write(&path, "no certificate").unwrap();
    // A bad CA file is only a warning: tracing must not block event delivery.
    for said in read(format!("ca_file = {path:?}\n")) {
        assert!(said.unwrap().contains("holds no certificate in PEM form"));
    }
    if cfg!(feature = "otlp") {
        for said in read(format!("otlp = \"http://collector\"\ntoken_file = {path:?}\n")) {
            assert!(said.unwrap().contains("goes to http://collector:4318 unencrypted; write https://"));
        }
    }
}

#[test]
fn trace_sample_without_collector_causes_a_warning() {
    let document = Document::new("edge.toml", "[trace]\nsample = 0.5\n".to_owned());
    let (_, warnings) = EdgeConfig::read(&document, &Env::empty().on_host("edge")).unwrap();
    assert!(warnings.iter().any(|warning| warning.to_string().contains("trace.sample: has no effect")), "{warnings:?}");
}
