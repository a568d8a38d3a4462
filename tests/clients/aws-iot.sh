#!/usr/bin/env bash
# Both generations of the AWS IoT Device SDK for Python log in with a client certificate, and publish to AWS's reserved topics.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
pip_install awsiotsdk==1.31.2 AWSIoTPythonSDK==1.6.2

{
  "$tidegate" keys server --name localhost --dir tls
  for thing in pump-1 pump-2 pump-3; do "$tidegate" keys device "$thing" --dir tls; done
} >keys.log 2>&1
start_gateway <<TOML
[mqtt]
tls_listen = "127.0.0.1:$mqtts_port"

[tls]
certificate_file = "tls/server.pem"
key_file = "tls/server.key"
client_ca_file = "tls/ca.pem"
client_certificates = "required"

[identity]
mode = "required"
publish = ["\$aws/things/{device}/#", "\$aws/rules/#"]
subscribe = ["\$aws/things/{device}/#"]

[[mapping]]
preset = "aws-iot"
TOML

timeout 120 "$python" - "$mqtts_port" <<'PYTHON'
import queue, sys
from awscrt import mqtt, mqtt5
from awsiot import iotshadow, mqtt5_client_builder, mqtt_connection_builder
from AWSIoTPythonSDK.MQTTLib import AWSIoTMQTTShadowClient

port, once = int(sys.argv[1]), mqtt.QoS.AT_LEAST_ONCE
def login(thing):
    return dict(endpoint="localhost", port=port, client_id=thing, ca_filepath="tls/ca.pem",
                cert_filepath=f"tls/{thing}.pem", pri_key_filepath=f"tls/{thing}.key")

# Version 2 with MQTT 3.1.1
connection = mqtt_connection_builder.mtls_from_path(**login("pump-1"))
connection.connect().result()
shadows, state = iotshadow.IotShadowClient(connection), iotshadow.ShadowState(reported={"rpm": 900})
shadows.publish_update_shadow(iotshadow.UpdateShadowRequest(thing_name="pump-1", state=state), once).result()
named = iotshadow.UpdateNamedShadowRequest(thing_name="pump-1", shadow_name="motor", state=state)
shadows.publish_update_named_shadow(named, once).result()
connection.publish("$aws/rules/store/plant/flow", '{"flow":1.5}', once)[0].result()
connection.disconnect().result()

# Version 2 with MQTT 5.0
connected, stopped = queue.Queue(), queue.Queue()
client = mqtt5_client_builder.mtls_from_path(
    **login("pump-2"), on_lifecycle_connection_success=connected.put, on_lifecycle_stopped=stopped.put)
client.start()
connected.get()
def publish(topic, payload, **more):
    packet = mqtt5.PublishPacket(topic=topic, payload=payload, qos=mqtt5.QoS.AT_LEAST_ONCE, **more)
    return client.publish(packet).result().puback.reason_code
assert publish("$aws/rules/store", '{"flow":2.5}', user_properties=[mqtt5.UserProperty("line", "north")]) == 0
assert publish("$aws/things/pump-1/shadow/update", "{}") == mqtt5.PubackReasonCode.NOT_AUTHORIZED
client.stop()
stopped.get()

# Version 1
client = AWSIoTMQTTShadowClient("pump-3")
client.configureEndpoint("localhost", port)
client.configureCredentials("tls/ca.pem", "tls/pump-3.key", "tls/pump-3.pem")
client.connect()
answers = queue.Queue()
shadow = client.createShadowHandlerWithName("pump-3", True)
shadow.shadowUpdate('{"state":{"reported":{"rpm":700}}}', lambda _, status, __: answers.put(status), 2)
assert answers.get() == "timeout", "the gateway has no shadow service"
client.getMQTTConnection().publish("$aws/rules/store", '{"flow":3.5}', 1)
client.disconnect()
PYTHON
stop_gateway

expect "shadow updates are stored under the thing's name" \
  'map(select(.data.state) | [.subject, .data.state.reported.rpm])' '[["pump-1",900], ["pump-1",900], ["pump-3",700]]'
expect "messages for rules are stored under the sender's name" \
  'map(select(.data.flow) | [.subject, .data.flow])' '[["pump-1",1.5], ["pump-2",2.5], ["pump-3",3.5]]'
expect "a user property becomes an attribute" 'map(.line // empty)' '["north"]'
expect "nothing else is stored" length 6
