#!/usr/bin/env bash
# Runs a gateway and a cloud against one version of Pulsar: tests/clients/pulsar.sh 3.0.7
# Provisions, delivers through a kill of gateway and broker, audits, and checks what is special about that version.
version=${1:?usage: pulsar.sh VERSION}
# shellcheck disable=SC1091
. "$(dirname "$0")/lib.sh"
readonly EVENTS=2000 TOPIC=tidegate/telemetry/telemetry

# The ports stay unused during downloads and kills, so they lie below the range that outgoing connections use.
read -r port web_port bookie_port cloud_port http_port < <(shuf -i 10000-19999 -n 5 | xargs)
pulsar() { "$root/deploy/pulsar/pulsar.sh" "$@" --dir "$work/pulsar" >>"$work/pulsar.log" 2>&1; }
trap 'status=$?; pulsar kill || true; set +e; (exit $status); clean_up' EXIT
http() { curl -fsS --noproxy '*' -H 'content-type: application/json' "$@"; }
admin() { http -X "$1" "http://127.0.0.1:$web_port/admin/v2/$2" ${3:+-d "$3"} >/dev/null; }
cloud() { "$tidegate" "$@" --config cloud.toml; }
lane() { http "http://127.0.0.1:$http_port/v1/status" | jq -e ".lanes[0] | $1"; }

# says TEXT COMMAND...: fails unless the command prints the text.
says() {
  local said
  said=$("${@:2}" 2>&1 | tr -s ' \n' ' ') || true
  [[ $said == *"$1"* ]] || fail "${*:2} does not say \"$1\": $said"
  echo "ok: ${*:2} says \"$1\""
}

run_gateway() {
  "$tidegate" edge --config edge.toml >>gateway.log 2>&1 &
  gateway=$!
  wait_for 60 http "http://127.0.0.1:$http_port/readyz"
}

# send FIRST LAST: sends the events with these numbers as one batch.
send() {
  jq -nc "[range($1; $2 + 1) | {specversion: \"1.0\", id: tostring, source: \"test\", type: \"reading\",
    subject: \"device-\(. % 20)\", data: {n: .}}]" |
    curl -fsS --noproxy '*' -H 'content-type: application/cloudevents-batch+json' --data-binary @- \
      "http://127.0.0.1:$http_port/v1/events" >/dev/null
}

# has_stored COUNT: succeeds if the sink has the events 1 to COUNT, each once.
has_stored() { cloud export --format ndjson | jq -se "map(.data.n) | sort == [range(1; $1 + 1)]"; }

cat >cloud.toml <<END
[pulsar]
service = "pulsar://127.0.0.1:$port"
admin = "http://127.0.0.1:$web_port"
[http]
listen = "127.0.0.1:$cloud_port"
[cloud]
data_dir = "$work/cloud-data"
[[sink]]
kind = "files"
dir = "$work/events"
[[lane]]
name = "telemetry"
partitions = 2
END
cat >edge.toml <<END
[gateway]
id = "gateway-1"
data_dir = "$work/gateway"
[http]
listen = "127.0.0.1:$http_port"
[mqtt]
listen = "off"
[uplink]
pulsar = ["pulsar://127.0.0.1:$port"]
END

pulsar start --version "$version" --quick --wait 300 --port "$port" --web-port "$web_port" --bookie-port "$bookie_port"
says "$version" http "http://127.0.0.1:$web_port/admin/v2/brokers/version"
cloud broker provision >provision.log
says "agrees with" cloud doctor
"$tidegate" cloud --config cloud.toml >cloud.log 2>&1 &
run_gateway
send 1 500
wait_for 120 lane '.link.state == "up" and .backlog_events == 0'
send 501 1000
kill -9 "$gateway"
wait "$gateway" 2>/dev/null || true
run_gateway
send 1001 1500
pulsar kill
send 1501 $EVENTS
pulsar start --wait 300
wait_for 300 has_stored $EVENTS
cloud audit >audit.log || fail "the audit finds missing events"
echo "ok: $EVENTS events are stored once each, through kills of gateway and broker"

if [ "${version%%.*}" -ge 5 ]; then
  admin POST "scalable/$TOPIC/migrate?force=true"
  send $((EVENTS + 1)) $((EVENTS + 100))
  wait_for 60 lane '.link.last_error | contains("scalable topic")'
  says "is a scalable topic" cloud broker provision
  says "is a scalable topic" cloud doctor
  wait_for 60 grep -q "scalable topic" cloud.log
  admin DELETE "scalable/$TOPIC?force=true"
  cloud broker provision >>provision.log
  wait_for 120 has_stored $((EVENTS + 100))
  echo "ok: delivery resumes after the scalable topic is deleted"
fi

admin DELETE "persistent/$TOPIC/partitions?force=true"
wait_for 60 lane '.link.last_error | contains("if the topic does not exist")'
echo "ok: the gateway names the deleted topic"

if [ "${version%%.*}" -lt 3 ]; then
  cloud broker provision >>provision.log
  admin PUT clusters/other '{"serviceUrl": "http://127.0.0.1:1", "brokerServiceUrl": "pulsar://127.0.0.1:1"}'
  admin POST tenants/tidegate '{"allowedClusters": ["standalone", "other"]}'
  admin POST namespaces/tidegate/telemetry/replication '["standalone", "other"]'
  sed -i 's/partitions = 2/partitions = 4/' cloud.toml
  says "breaks a replicated topic" cloud broker provision
fi
