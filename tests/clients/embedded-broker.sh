#!/usr/bin/env bash
# Pulsar's clients for Python 3.13.0, Go 0.22.0 and Java 5.0.2 run the same cases against the embedded broker.
# usage: embedded-broker.sh [--pulsar] [python] [go] [java]    (default: all three)
# --pulsar runs the cases against a real Pulsar instead, which shows that they describe Pulsar's behavior.
pulsar_cache=${TIDEGATE_PULSAR_CACHE:-} # lib.sh unsets it
# shellcheck source=tests/clients/lib.sh
. "$(dirname "$0")/lib.sh"

cases=(metadata batches compression chunking schemas readers exclusive shared failover key_shared seek cumulative negative partitioned)
# The ports stay unused during kills, so they lie below the range that outgoing connections use.
read -r port web_port bookie_port < <(shuf -i 10000-19999 -n 3 | xargs)
pulsar() { TIDEGATE_PULSAR_CACHE=$pulsar_cache "$root/deploy/pulsar/pulsar.sh" "$@" --dir "$work/pulsar" >>pulsar.log 2>&1; }
admin() {
  curl -fsS --noproxy '*' -H 'content-type: application/json' -X "$1" "http://127.0.0.1:$web_port/admin/v2/$2" ${3:+-d "$3"}
}

if [ "${1:-}" = --pulsar ]; then
  shift
  start_broker() {
    pulsar start --quick --wait 400 --conf allowAutoTopicCreation=true --port "$port" --web-port "$web_port" --bookie-port "$bookie_port"
  }
  kill_broker() { pulsar kill; }
  trap 'status=$?; pulsar kill || true; set +e; (exit "$status"); clean_up' EXIT
else
  cases+=(unsupported)
  web_port=$port
  start_broker() {
    TIDEGATE_BROKER_LISTEN=127.0.0.1:$port TIDEGATE_BROKER_DIR=$work/broker "$tidegate" broker run >>broker.log 2>&1 &
    broker=$!
    wait_for 60 admin GET clusters
  }
  kill_broker() { kill -9 "$broker" && { wait "$broker" 2>/dev/null || true; }; }
fi

# Each of these sets $client to the command that runs the cases.
install_python() {
  pip_install pulsar-client==3.13.0
  client=("$python" "$root/tests/broker/embedded/clients.py")
}

install_go() {
  command -v go >/dev/null || fail "go is not installed; install Go 1.27 or later"
  # The benchmarks' module pins the client's version.
  (cd "$root/benches/official-client" && go build -o "$work/cases" "$here/pulsar_cases.go")
  client=("$work/cases")
}

install_java() {
  compile_java PulsarCases
  client=(java -XX:TieredStopAtLevel=1 -cp "$class_path" PulsarCases)
}

# run_cases LANGUAGE DEDUPLICATION CASE...: creates a namespace with a topic for each case, and runs the client.
run_cases() {
  local namespace=public/$1-$2 name line process
  admin PUT "namespaces/$namespace"
  admin POST "namespaces/$namespace/deduplication" "$2"
  admin POST "namespaces/$namespace/retention" '{"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}'
  for name in "${@:3}"; do
    if [ "$name" = partitioned ]; then admin PUT "persistent/$namespace/$name/partitions" 3; else admin PUT "persistent/$namespace/$name"; fi
  done
  "${client[@]}" "pulsar://127.0.0.1:$port" "$namespace" "${@:3}" >requests <answers 2>>"$1.log" &
  process=$!
  while read -r line; do
    case $line in
      kill | start)
        "${line}_broker" 3>&- </dev/null
        echo >&3
        ;;
      *) echo "$1: $line" ;;
    esac
  done <requests 3>answers
  wait "$process" || fail "the $1 client failed"
}

[ $# -gt 0 ] || set -- python go java
mkfifo requests answers
start_broker
for language in "$@"; do
  "install_$language"
  if [ "$language" = java ]; then extras=(delayed pattern dead_letter sticky table_view exclusive_producer); else extras=(); fi
  run_cases "$language" false "${cases[@]}" "${extras[@]}"
  run_cases "$language" true deduplication reconnect
done
