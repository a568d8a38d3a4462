//! Tests SenML from a device to the stored line and the chart.

use serde_json::{Value, json};

use super::{HOUR_MS, now_ms};
use crate::support::broker::Broker;
use crate::support::cloud::stored_in;
use crate::support::mqtt::{Options, packet, text};
use crate::support::site::{CloudOptions, Site};
use crate::support::web;

const SENML: &str = "application/senml+json";

#[test]
fn senml_of_every_protocol_is_stored_as_json_and_drawn_with_its_base_fields() {
    let options = CloudOptions { sink: "commit_after = \"50ms\"\n", ..CloudOptions::default() };
    let site = Site::with_cloud(Broker::shared(), "senml", options);
    let gateway = site.new_gateway("press-7").mqtt("").start();
    let base_s = (now_ms() - HOUR_MS) / 1000;
    let pack = json!([{"bn": "oven/", "bt": base_s, "bv": 200, "bu": "Cel", "n": "t", "v": 1.5, "t": 60}]);

    let post = |device: &str, content_type: &str, body: &Value| {
        let request = web::post(format!("{}/v1/devices/{device}/events", gateway.url()));
        request.header("content-type", content_type).send(body.to_string()).unwrap();
    };
    post("plain", SENML, &pack);
    let envelope =
        json!({"specversion": "1.0", "id": "1", "source": "s", "type": "t", "datacontenttype": SENML, "data": pack});
    post("structured", "application/cloudevents+json", &envelope);
    // A PUBLISH with QoS 1 and the packet ID 1, whose only property is the content type.
    let properties = [vec![0x03], text(SENML)].concat();
    let head = [text("devices/mqtt/telemetry"), vec![0, 1, properties.len() as u8], properties].concat();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut client = gateway.client(Options::new("mqtt")).await;
        client.write(&packet(0x32, &[head, pack.to_string().into_bytes()].concat())).await;
        client.puback(1).await;
    });

    site.wait_history(3);
    let lines = stored_in(&site.path("cloud-0/events/telemetry"));
    assert_eq!(lines.len(), 3);
    for (_, line) in lines {
        assert_eq!((&line["data"], line["datacontenttype"].as_str()), (&pack, Some(SENML)), "{line}");
        let chart = site.get(0, &format!("/v1/series?device={}", line["subject"].as_str().unwrap()));
        let [series] = chart["series"].as_array().unwrap().as_slice() else { panic!("{chart}") };
        let found = json!([series["name"], series["text"], series["unit"], series["at_ms"]]);
        assert_eq!(found, json!(["oven/t", "201.5", "Cel", (base_s + 60) * 1000]), "{chart}");
    }
}
