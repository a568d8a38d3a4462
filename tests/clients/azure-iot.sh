#!/usr/bin/env bash
# The Azure IoT device SDK for Python logs in with each kind of credential, and sends messages with properties.
# shellcheck source-path=SCRIPTDIR
. "$(dirname "$0")/lib.sh"
pip_install azure-iot-device==2.14.0

# The SDK always uses port 8883, so the gateway gets a loopback address of its own.
hub=127.88.83.$((RANDOM % 250 + 1))
{
  "$tidegate" keys server --name "$hub" --dir tls
  "$tidegate" keys device meter-2 --dir tls
} >keys.log 2>&1
sas_token="SharedAccessSignature sr=$hub%2Fdevices%2Fmeter-3&sig=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')&se=$(($(date +%s) + 3600))"
cat >devices.toml <<TOML
[[device]]
name = "meter-3"
token_sha256 = ["$(printf %s "$sas_token" | sha256sum | cut -d' ' -f1)"]
TOML

start_hub() {
  start_gateway <<TOML
[mqtt]
tls_listen = "$hub:8883"

[tls]
certificate_file = "tls/server.pem"
key_file = "tls/server.key"
client_ca_file = "tls/ca.pem"
client_certificates = "optional"

[identity]
mode = "$1"
devices_file = "devices.toml"

[[mapping]]
preset = "azure-iot"
TOML
}

cat >device.py <<'PYTHON'
import os, sys, threading
from azure.iot.device import IoTHubDeviceClient, Message, X509, exceptions

mode, hub, sas_token = sys.argv[1:]
options = dict(server_verification_cert=open("tls/ca.pem").read(), connection_retry=False)
with_key = IoTHubDeviceClient.create_from_connection_string(f"HostName={hub};DeviceId=meter-1;SharedAccessKey=c2VjcmV0", **options)

def send(client):
    client.connect()
    for number in 1, 2:
        message = Message('{"kwh":%d}' % number, message_id=f"m-{number}", content_type="application/json", content_encoding="utf-8")
        message.custom_properties["room"] = f"hall {number}/a"
        client.send_message(message)
    client.send_message("door open")

if mode == "open":
    send(with_key)
    twin = threading.Thread(target=with_key.get_twin, daemon=True)
    twin.start()
    twin.join(3)
    assert twin.is_alive(), "the gateway has no twin service"
else:
    send(IoTHubDeviceClient.create_from_x509_certificate(X509("tls/meter-2.pem", "tls/meter-2.key"), hub, "meter-2", **options))
    send(IoTHubDeviceClient.create_from_sastoken(sas_token, **options))
    try:
        with_key.connect()
        sys.exit("a shared access key was accepted, although the gateway cannot verify it")
    except exceptions.CredentialError:
        pass
os._exit(0)  # the SDK would wait for the twin
PYTHON

start_hub open
timeout 120 "$python" device.py open "$hub" "$sas_token"
stop_gateway
expect "with a connection string, messages are stored under the device's name" \
  'map([.subject, .data])' '[["meter-1",{"kwh":1}], ["meter-1",{"kwh":2}], ["meter-1","door open"]]'
expect "properties do not change the type" 'map(.type) | unique | length' 1
expect "properties become attributes" 'map(.room)' '["hall 1/a", "hall 2/a", null]'

start_hub required
timeout 120 "$python" device.py required "$hub" "$sas_token" 2>device.log
stop_gateway
expect "a certificate and a listed SAS token are accepted" 'map(.subject)' '["meter-2", "meter-2", "meter-2", "meter-3", "meter-3", "meter-3"]'
