//! Loads `[[inference]]` tables.

use crate::edge::{EdgeConfig, Inference};
use crate::syntax::document::Document;
use crate::syntax::env::{Env, Program};
use crate::syntax::value_types::{Float, ValueType};

#[test]
fn inference_config_is_validated_and_rejected_without_the_feature() {
    let good = "[[inference]]\nmodel = \"a\"\n";
    let read = |text: &str| {
        let document = Document::new("edge.toml", text.to_owned());
        EdgeConfig::read(&document, &Env::empty().on_host("edge")).map(|(config, _)| config.inferences)
    };
    let without = Env::empty().in_program(Program { lacks_inference: true, ..Program::default() });
    let refused = super::edge_in(good, &without).unwrap_err().to_string();
    assert!(refused.contains("edge.toml:2:9: inference.model: this build of tidegate has no inference"), "{refused}");
    assert_eq!(read(good).unwrap().len(), 1);
    for (text, told) in [
        (good.repeat(2), "inference.model: \"a\" is the model of an earlier [[inference]]"),
        (good.to_owned() + &good.replace("\"a\"", "\"b\""), "inference.device: can never match"),
        (format!("{good}alarm_above = \"0.8\"\n"), "inference.alarm_above: is a string"),
        ((0..9).map(|i| good.replace("\"a\"", &format!("\"a{i}\""))).collect(), "write at most 8"),
    ] {
        let refused = read(&text).unwrap_err().to_string();
        assert!(refused.contains(told), "{refused}");
    }
}

#[test]
fn table_takes_the_devices_that_no_earlier_one_keeps() {
    let table = |device: &str| Inference { device: device.to_owned(), ..Inference::default() };
    for (device, takes) in [("pump-7", true), ("*", true), ("*-7", true), ("fan-*", false), ("fan", false)] {
        assert_eq!(table(device).takes_devices_of(&table("pump-*"), &[table(device)]), takes, "{device}");
    }
    assert!(!table("*").takes_devices_of(&table("pump-*"), &[table("pump-*"), table("*")]));
}

#[test]
fn float_settings_must_be_finite_and_render_as_toml() {
    assert_eq!(
        (Float.parse_text("0.8"), Float.parse_text("-3"), Float.parse_text("1e3")),
        (Ok(0.8), Ok(-3.0), Ok(1000.0))
    );
    for bad in ["nan", "inf", "-inf", "1e39", "", "x"] {
        assert!(Float.parse_text(bad).is_err(), "{bad}");
    }
    assert_eq!(Float.render(&3.0).as_deref(), Some("3.0"));
}
