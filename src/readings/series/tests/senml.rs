//! Tests the JSON examples of RFC 8428. The expected readings are written by hand, from the RFC's prose.

use super::readings;

/// The name of the RFC's sensor, for which `@` stands in the packs and readings.
const SENSOR: &str = "urn:dev:ow:10e2073a01080063";

/// Asserts the readings with and without the content type, and with whitespace around every record.
fn assert_readings(pack: &str, expected: &[&str]) {
    let pack = pack.replace('@', SENSOR);
    let expected: Vec<String> = expected.iter().map(|reading| reading.replace('@', SENSOR)).collect();
    let spaced = format!("\n {} \n", pack.replace('{', "\n  {"));
    for attributes in ["", r#""datacontenttype":"application/senml+json","#] {
        assert_eq!(readings("reading", attributes, &pack), expected);
        assert_eq!(readings("reading", attributes, &spaced), expected);
    }
}

#[test]
fn section_2_has_one_series_with_or_without_a_base_name() {
    let expected = ["@=23.5 Cel at 1276020076000", "@=23.6 Cel at 1276020091000"];
    let named =
        r#"[{"n":"@","u":"Cel","t":1.276020076e+09,"v":23.5},{"n":"@","u":"Cel","t":1.276020091e+09,"v":23.6}]"#;
    assert_readings(named, &expected);
    let based = r#"[{"bn":"@","u":"Cel","t":1.276020076e+09,"v":23.5},{"u":"Cel","t":1.276020091e+09,"v":23.6}]"#;
    assert_readings(based, &expected);
}

#[test]
fn section_5_1_1_lies_at_the_time_of_its_event() {
    assert_readings(r#"[{"n":"@","u":"Cel","v":23.1}]"#, &["@=23.1 Cel"]);
}

#[test]
fn section_5_1_2_counts_from_the_base_time() {
    let now = r#"[{"bn":"@:","n":"voltage","u":"V","v":120.1},{"n":"current","u":"A","v":1.2}]"#;
    assert_readings(now, &["@:voltage=120.1 V", "@:current=1.2 A"]);

    let earlier = r#"[{"bn":"urn:dev:ow:10e2073a0108006:","bt":1.276020076001e+09,"bu":"A","bver":5,
        "n":"voltage","u":"V","v":120.1},{"n":"current","t":-5,"v":1.2},{"n":"current","t":-4,"v":1.3},
        {"n":"current","t":-3,"v":1.4},{"n":"current","t":-2,"v":1.5},{"n":"current","t":-1,"v":1.6},
        {"n":"current","v":1.7}]"#;
    let expected = [
        "urn:dev:ow:10e2073a0108006:voltage=120.1 V at 1276020076001",
        "urn:dev:ow:10e2073a0108006:current=1.2 A at 1276020071001",
        "urn:dev:ow:10e2073a0108006:current=1.3 A at 1276020072001",
        "urn:dev:ow:10e2073a0108006:current=1.4 A at 1276020073001",
        "urn:dev:ow:10e2073a0108006:current=1.5 A at 1276020074001",
        "urn:dev:ow:10e2073a0108006:current=1.6 A at 1276020075001",
        "urn:dev:ow:10e2073a0108006:current=1.7 A at 1276020076001",
    ];
    assert_readings(earlier, &expected);

    // The RFC leaves this stream open.
    let stream = r#"[{"bn":"@","bt":1.320067464e+09,"bu":"%RH","v":21.2},{"t":10,"v":21.3},{"t":20,"v":21.4},
        {"t":30,"v":21.4},{"t":40,"v":21.5},{"t":50,"v":21.5},{"t":60,"v":21.5},{"t":70,"v":21.6},{"t":80,"v":21.7}]"#;
    let expected = [
        "@=21.2 %RH at 1320067464000",
        "@=21.3 %RH at 1320067474000",
        "@=21.4 %RH at 1320067484000",
        "@=21.4 %RH at 1320067494000",
        "@=21.5 %RH at 1320067504000",
        "@=21.5 %RH at 1320067514000",
        "@=21.5 %RH at 1320067524000",
        "@=21.6 %RH at 1320067534000",
        "@=21.7 %RH at 1320067544000",
    ];
    assert_readings(stream, &expected);
}

#[test]
fn sections_5_1_3_and_5_1_4_have_four_quantities_under_one_name() {
    let expected = [
        "@{unit=%RH}=20 %RH at 1320067464000",
        "@{unit=lon}=24.30621 lon at 1320067464000",
        "@{unit=lat}=60.07965 lat at 1320067464000",
        "@{unit=%RH}=20.3 %RH at 1320067524000",
        "@{unit=lon}=24.30622 lon at 1320067524000",
        "@{unit=lat}=60.07965 lat at 1320067524000",
        "@{unit=%RH}=20.7 %RH at 1320067584000",
        "@{unit=lon}=24.30623 lon at 1320067584000",
        "@{unit=lat}=60.07966 lat at 1320067584000",
        "@{unit=%EL}=98 %EL at 1320067614000",
        "@{unit=%RH}=21.2 %RH at 1320067644000",
        "@{unit=lon}=24.30628 lon at 1320067644000",
        "@{unit=lat}=60.07967 lat at 1320067644000",
    ];
    let pack = r#"[{"bn":"@","bt":1.320067464e+09,"bu":"%RH","v":20},{"u":"lon","v":24.30621},{"u":"lat","v":60.07965},
        {"t":60,"v":20.3},{"u":"lon","t":60,"v":24.30622},{"u":"lat","t":60,"v":60.07965},
        {"t":120,"v":20.7},{"u":"lon","t":120,"v":24.30623},{"u":"lat","t":120,"v":60.07966},
        {"u":"%EL","t":150,"v":98},
        {"t":180,"v":21.2},{"u":"lon","t":180,"v":24.30628},{"u":"lat","t":180,"v":60.07967}]"#;
    assert_readings(pack, &expected);
    let resolved = r#"[{"n":"@","u":"%RH","t":1.320067464e+09,"v":20},
        {"n":"@","u":"lon","t":1.320067464e+09,"v":24.30621},{"n":"@","u":"lat","t":1.320067464e+09,"v":60.07965},
        {"n":"@","u":"%RH","t":1.320067524e+09,"v":20.3},
        {"n":"@","u":"lon","t":1.320067524e+09,"v":24.30622},{"n":"@","u":"lat","t":1.320067524e+09,"v":60.07965},
        {"n":"@","u":"%RH","t":1.320067584e+09,"v":20.7},
        {"n":"@","u":"lon","t":1.320067584e+09,"v":24.30623},{"n":"@","u":"lat","t":1.320067584e+09,"v":60.07966},
        {"n":"@","u":"%EL","t":1.320067614e+09,"v":98},{"n":"@","u":"%RH","t":1.320067644e+09,"v":21.2},
        {"n":"@","u":"lon","t":1.320067644e+09,"v":24.30628},{"n":"@","u":"lat","t":1.320067644e+09,"v":60.07967}]"#;
    assert_readings(resolved, &expected);
}

#[test]
fn section_5_1_5_has_a_reading_for_all_but_binary_data() {
    let pack = r#"[{"bn":"@:","n":"temp","u":"Cel","v":23.1},{"n":"label","vs":"Machine Room"},
        {"n":"open","vb":false},{"n":"nfc-reader","vd":"aGkgCg"}]"#;
    assert_readings(pack, &["@:temp=23.1 Cel", "@:label=Machine Room", "@:open=false"]);
}

#[test]
fn section_5_1_6_keeps_the_base_time_when_the_base_name_changes() {
    let pack = r#"[{"bn":"2001:db8::2/","bt":1.320078429e+09,"n":"temperature","u":"Cel","v":25.2},
        {"n":"humidity","u":"%RH","v":30},{"bn":"2001:db8::1/","n":"temperature","u":"Cel","v":12.3},
        {"n":"humidity","u":"%RH","v":67}]"#;
    let expected = [
        "2001:db8::2/temperature=25.2 Cel at 1320078429000",
        "2001:db8::2/humidity=30 %RH at 1320078429000",
        "2001:db8::1/temperature=12.3 Cel at 1320078429000",
        "2001:db8::1/humidity=67 %RH at 1320078429000",
    ];
    assert_readings(pack, &expected);
}

#[test]
fn section_5_1_7_has_a_record_without_a_value_and_fractions_of_seconds() {
    let thermostat = r#"[{"bn":"@:"},{"n":"temp","u":"Cel","v":23.1},{"n":"heat","u":"/","v":1},
        {"n":"fan","u":"/","v":0}]"#;
    assert_readings(thermostat, &["@:temp=23.1 Cel", "@:heat=1 /", "@:fan=0 /"]);
    let lights_on = r#"[{"bt":1.320078429e+09,"bu":"/","n":"2001:db8::3","v":1},{"n":"2001:db8::4","v":1}]"#;
    assert_readings(lights_on, &["2001:db8::3=1 / at 1320078429000", "2001:db8::4=1 / at 1320078429000"]);
    let lights_off = r#"[{"bt":1.320078429e+09,"bu":"/","n":"2001:db8::3","v":0.5},{"n":"2001:db8::4","v":0.5},
        {"n":"2001:db8::3","t":0.1,"v":0},{"n":"2001:db8::4","t":0.1,"v":0}]"#;
    let expected = [
        "2001:db8::3=0.5 / at 1320078429000",
        "2001:db8::4=0.5 / at 1320078429000",
        "2001:db8::3=0 / at 1320078429100",
        "2001:db8::4=0 / at 1320078429100",
    ];
    assert_readings(lights_off, &expected);
}

#[test]
fn missing_sum_or_base_sum_counts_as_zero() {
    let pack = r#"[{"n":"a","s":7},{"bs":1000,"n":"b","s":7},{"n":"c","v":5}]"#;
    assert_readings(pack, &["a.sum=7", "b.sum=1007", "c.sum=1000", "c=5"]);
}

#[test]
fn relative_time_counts_from_the_event() {
    let pack = r#"[{"bt":-60,"n":"a","t":-30,"v":1},{"n":"a","t":30,"v":2}]"#;
    assert_readings(pack, &["a=1 at 1767225510000", "a=2 at 1767225570000"]);
}

#[test]
fn single_record_is_resolved_like_a_pack() {
    let record = r#"{"bn":"/3303/0/","bt":1767225000,"bu":"Cel","bv":20,"n":"5700","t":5,"v":1.5}"#;
    assert_readings(record, &["/3303/0/5700=21.5 Cel at 1767225005000"]);
    assert_eq!(readings("reading", "", r#"{"n":3,"v":230,"t":21}"#), ["n=3", "t=21", "v=230"], "this is not SenML");
}

#[test]
fn lwm2m_1_0_has_its_base_fields_around_the_records() {
    let message = r#"{"bn":"/3303/1/","bt":1767225000,"e":[{"n":"5700","v":4,"t":-5},{"n":"5701","sv":"Cel"},
        {"n":"5850","bv":true}]}"#;
    let expected =
        ["/3303/1/5700=4 at 1767224995000", "/3303/1/5701=Cel at 1767225000000", "/3303/1/5850=true at 1767225000000"];
    assert_readings(message, &expected);
    assert_eq!(readings("reading", "", r#"{"e":[{"x":1}]}"#), ["e[0].x=1"], "this is not SenML");
}
