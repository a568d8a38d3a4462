#!/usr/bin/env bash
# Pulsar's Java client 5.0.2 writes to a lane's topic, and a cloud process stores the messages in files.
# The broker comes from deploy/pulsar/pulsar.sh.
pulsar_cache=${TIDEGATE_PULSAR_CACHE:-} # lib.sh unsets it
# shellcheck source=tests/clients/lib.sh
. "$(dirname "$0")/lib.sh"
compile_java PulsarProducer

read -r port web_port bookie_port < <(free_ports 3)
pulsar() { TIDEGATE_PULSAR_CACHE=$pulsar_cache "$root/deploy/pulsar/pulsar.sh" "$@" --dir "$work/pulsar"; }
trap 'status=$?; pulsar kill >/dev/null 2>&1 || true; set +e; (exit "$status"); clean_up' EXIT
pulsar start --via maven --quick --wait 400 --port "$port" --web-port "$web_port" --bookie-port "$bookie_port" >pulsar.log

cat >cloud.toml <<TOML
[http]
listen = "127.0.0.1:$http_port"
[pulsar]
service = "pulsar://127.0.0.1:$port"
admin = "http://127.0.0.1:$web_port"
[cloud]
data_dir = "$work/cloud-data"
[[lane]]
name = "telemetry"
partitions = 1
[[sink]]
kind = "files"
dir = "$work/events"
TOML
"$tidegate" broker provision --config cloud.toml >provision.log 2>&1
"$tidegate" cloud --config cloud.toml >cloud.log 2>&1 &
cloud=$!
java -XX:TieredStopAtLevel=1 -cp "$class_path" PulsarProducer "pulsar://127.0.0.1:$port" \
  persistent://tidegate/telemetry/telemetry >java.log 2>&1

is_stored() { curl -fsS --noproxy '*' "http://127.0.0.1:$http_port/v1/audit" | jq -e '.totals.without_stream >= 8'; }
wait_for 90 is_stored
"$tidegate" export --format ndjson --config cloud.toml >events.json
kill "$cloud"
wait "$cloud"

of() { echo "map(select(.properties.case == \"$1\") | $2)"; }
expect "each message is one event" length 8
expect "a key given as bytes names the device" "$(of 'text key' .subject)" '["press-7","press-7"]'
expect "Snappy is unpacked" "$(of 'text key' '.data == "open " * 2000')" '[true,true]'
expect "a binary key is Base64" "$(of 'binary key' .subject)" '["AAc=","AAc="]'
expect "a null value is marked" "$(of null '[has("data"), .properties["pulsar.null_value"]]')" '[[false,"true"],[false,"true"]]'
expect "chunks are joined" "$(of chunked '.data | add')" '[5000]'
expect "Avro stays binary" "$(of avro '[has("data_base64"), .properties["pulsar.schema_version"]]')" '[[true,"0"]]'
