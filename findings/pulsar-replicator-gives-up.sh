#!/usr/bin/env bash
# A Pulsar replicator gives up for good if its peer answers before it has the namespace.
#
# Software: Pulsar 4.0.7 from Maven, and pulsar-client 3.13.0 from PyPI.
#
# Behavior: Two clusters replicate a namespace. One is built again at the same address, and gets its tenant and namespace a little
# after it has started. Meanwhile, the survivor's replicator gets "Namespace not found", logs an error, and closes its producer. It
# opens none again, although the namespace is back. Unloading the topic at the survivor starts a new replicator, which sends the backlog.
#
# Expected: The replicator keeps trying, at least once a minute, as it does while the peer is down.
#
# For gateways: After the loss of a region, nothing reaches the new cluster, and each topic is affected by itself. Unload the
# replicated namespaces in the surviving cluster. `tidegate broker provision` does that.
#
# Output on 2026-12-30:
# > before the loss: connected True, backlog 0
# > 90 s after the namespace is back: connected False, backlog 1
# > after unloading the topic: connected True, backlog 0
#
# usage: findings/pulsar-replicator-gives-up.sh    (needs Python, Java, Maven and curl; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
script=$(realpath "$(dirname "$0")/../deploy/pulsar/pulsar.sh")
work=$(mktemp -d)
pulsar() { TIDEGATE_PULSAR_CACHE=$work/jars "$script" "${@:2}" --name "$1" --dir "$work/$1" >>"$work/log" 2>&1; }
trap 'pulsar east kill || true; pulsar west kill || true; rm -rf "$work"' EXIT
cd "$work"
{ python3 -m venv venv && venv/bin/pip install pulsar-client==3.13.0; } >>log 2>&1 || { tail log >&2; exit 2; }

base=$(shuf -i 10000-19990 -n 1)
declare -A port=([east]=$base [west]=$((base + 3)))
start() {
  pulsar "$1" start --version 4.0.7 --quick --wait 300 --conf allowAutoTopicCreation=true \
    --port "${port[$1]}" --web-port $((port[$1] + 1)) --bookie-port $((port[$1] + 2)) || { tail log >&2; exit 2; }
}
admin() {
  curl -fsSL --noproxy '*' -X "$2" -H 'content-type: application/json' "http://127.0.0.1:$((port[$1] + 1))/admin/v2/$3" ${4:+-d "$4"}
}
set_up() {
  admin "$1" PUT "clusters/$2" \
    "{\"serviceUrl\":\"http://127.0.0.1:$((port[$2] + 1))\",\"brokerServiceUrl\":\"pulsar://127.0.0.1:${port[$2]}\"}"
  admin "$1" PUT tenants/plant '{"allowedClusters":["east","west"]}'
  admin "$1" PUT namespaces/plant/events '{"replication_clusters":["east","west"]}'
}
send() {
  venv/bin/python -c 'import pulsar, sys; pulsar.Client(sys.argv[1]).create_producer("plant/events/readings").send(b"21.5")' \
    "pulsar://127.0.0.1:${port[west]}" >>log 2>&1
}
state() {
  admin west GET persistent/plant/events/readings/stats | venv/bin/python -c '
import json, sys
east = json.load(sys.stdin)["replication"].get("east", {})
print("connected %s, backlog %s" % (east.get("connected"), east.get("replicationBacklog")))'
}
# Prints the state once all is replicated, or else after 90 s.
settled() {
  local end=$((SECONDS + 90))
  until [ "$(state)" = "connected True, backlog 0" ] || [ $SECONDS -ge $end ]; do sleep 2; done
  state
}

start east
start west
set_up east west
set_up west east
send
seen="before the loss: $(settled)"
pulsar east kill
rm -rf east
start east
# Longer than the pause between two attempts of the replicator.
sleep 70
set_up east west
send
seen+=$'\n'"90 s after the namespace is back: $(settled)"
admin west PUT persistent/plant/events/readings/unload
seen+=$'\n'"after unloading the topic: $(settled)"
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
