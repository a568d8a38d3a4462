#!/usr/bin/env bash
# Tidegate side by side with others on this machine, in one run. `benches/compare/run.sh --help` tells more.
set -euo pipefail

usage() {
  cat <<'HELP'
usage: benches/compare/run.sh [--before PROGRAM] [--rate] [--quick] [--debug]
       benches/compare/run.sh --report

Measures the servers in turns on one real Pulsar broker, in five to nine rounds, and prints tables of medians and ratios:

  HTTP    against a Gin server with Pulsar's official Go client, which answers before or after the broker has the event:
          acknowledged events lost by kill -9, rates, latencies, CPU, MB/s, 10,000 connections, idle memory,
          and the rate on a quarter of one core (needs root for a cgroup)
  MQTT    against mosquitto and NATS
  drain   of a backlog against the official Go client
  outbox  against a bare write and fdatasync

  --before PROGRAM   also measure an earlier build: the result of `cargo build --profile dist` in another checkout
  --rate             only the HTTP rate with wrk, against the Gin server that answers from memory, in three separate
                     runs; also for --edge programs
  --quick            one short round, for a first look; a full run takes about half an hour
  --debug            with a debug build, to try this script; its figures mean nothing
  --report           the run of benches/README.md, which scripts/bench.sh starts: measures the shipped gateway, and
                     rewrites that page's results and plot; needs root or sudo

The first call builds Tidegate and its benchmarks with the dist profile, which adds to that time.
TIDEGATE_BIN names another program to measure, such as a static one from scripts/build.sh. The tables are also in
.work/compare/result.md, next to the output of each part. Keep the machine idle, because all parts share its cores.
HELP
}

quick='' rate='' report='' profile=bench
while [ $# -gt 0 ]; do
  case $1 in
    --before)
      [ -f "${2:-}" ] && [ -x "$2" ] || { echo "run.sh: --before needs the path of a tidegate program" >&2 && exit 64; }
      TIDEGATE_BENCH_BEFORE=$(realpath "$2") && export TIDEGATE_BENCH_BEFORE && shift
      ;;
    --rate) rate=yes ;;
    --report) report=yes profile=release ;;
    --quick) quick=--quick ;;
    --debug) profile=dev ;;
    -h | --help) usage && exit 0 ;;
    *) usage >&2 && exit 64 ;;
  esac
  shift
done
[ -z "${TIDEGATE_BIN:-}" ] || TIDEGATE_BIN=$(realpath -e "$TIDEGATE_BIN")
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh

need_rust
need protoc=protobuf-compiler cc=build-essential mvn=maven curl=curl wrk=wrk
need_java
has go || { echo "missing: Go 1.27. Install it, and try again." >&2; exit 64; }
readonly NATS=v2.15.3
out=$PWD/.work/compare
mkdir -p "$out"
# Debian keeps mosquitto in /usr/sbin.
export PATH="$out/bin:$PATH:/usr/sbin"
# 10,000 connections, on both ends.
ulimit -n "$(ulimit -Hn)"

say() { printf '== %s (%s)\n' "$*" "$(date +%H:%M:%S)" >&2; }

say 'building'
# Without MessagePack, of which Gin has 20 MB of source.
(cd benches/compare/gin && go build -tags nomsgpack -o "$out/bin/compare-gin" .)
benches=(--bench compare)
if [ -z "$rate" ]; then
  need_mosquitto
  [ -x "$out/bin/nats-server" ] || GOBIN="$out/bin" go install "github.com/nats-io/nats-server/v2@$NATS"
  benches+=(--bench mqtt)
fi
if [ -n "$report" ]; then
  need python3=python3 ip=iproute2 mkfs.ext4=e2fsprogs
  build=${TIDEGATE_BIN:-}
  if [ -z "$build" ]; then
    build="commit \`$(git describe --always --dirty)\`"
    scripts/build.sh "$(uname -m)" --edge --dir "$out/bin"
    TIDEGATE_BIN=$out/bin/tidegate-edge-$(uname -m)
    export TIDEGATE_BIN
  fi
elif [ -z "$rate" ]; then
  (cd benches/official-client && go build -o "$out/bin/official-client" .)
  benches+=(--bench drain --bench outbox)
fi
export TIDEGATE_BENCH_GIN="$out/bin/compare-gin" TIDEGATE_BENCH_CLIENT="$out/bin/official-client"
cargo bench --profile $profile --no-run "${benches[@]}"
bash deploy/pulsar/pulsar.sh fetch

# What is left when a part was cut off: it is in a process group of its own, but for the broker.
part='' begun=$(mktemp)
cleanup() {
  [ -z "$part" ] || kill "$part" 2>/dev/null || true
  wait
  local left
  find "${CARGO_TARGET_DIR:-target}/tmp" -maxdepth 1 -name 'broker-*' -newer "$begun" 2>/dev/null | while read -r left; do
    bash deploy/pulsar/pulsar.sh kill --dir "$left" >&2 || true
    rm -rf "$left"
  done
  rm -f "$begun"
}
trap cleanup EXIT
trap 'exit 130' INT TERM

# run SECONDS_MAX NAME BENCH ARGUMENT…: its output goes to $out/NAME.txt; one that fails does not keep the others from running.
failed=''
run() {
  local seconds=$1 name=$2 bench=$3
  shift 3
  say "$name"
  timeout "$seconds" cargo bench -q --profile $profile --bench "$bench" -- "$@" >"$out/$name.txt" &
  part=$!
  wait "$part" || { failed+=" $name" && say "$name failed or took longer than $seconds s"; }
  part=''
}

machine() {
  awk -F': *' '/^model name/ { print $2 ","; exit }' /proc/cpuinfo
  printf '%s cores, %s GB of memory, ' "$(nproc)" "$(awk '/^MemTotal/ { printf "%.0f", $2 / 1e6 }' /proc/meminfo)"
  df --output=source,fstype "${TIDEGATE_BENCH_DIR:-${TMPDIR:-/tmp}}" | awk 'NR == 2 { printf "%s on %s, ", $2, $1 }'
  printf 'Linux %s; load average at the end %s\n' "$(uname -r)" "$(cut -d' ' -f1-3 /proc/loadavg)"
}

# count NAME CASES VARIABLE=VALUE…: runs benches/costs/NAME.sh for two minutes. Its priority keeps the devices' pace.
count() {
  local server
  server=$(realpath "${CARGO_TARGET_DIR:-target}/release/tidegate")
  as_root env PATH="$PATH" HOME="$HOME" TIDEGATE="$TIDEGATE_BIN" SERVER="$server" DURATION=120 "${@:3}" \
    timeout --foreground 600 nice -n -15 "benches/costs/$1.sh" "$2" >"$out/$1.txt"
}

if [ -n "$report" ]; then
  run 600 rate compare rates 2> >(tee "$out/rounds.txt" >&2)
  run 240 mqtt mqtt publish 2 5
  # The other parts count bytes and events, so they share the machine. sudo cannot ask for a password in the background.
  as_root true
  count link '^(tidegate|tidegate, metered|mosquitto)$' RATES=1 PULSAR=4.0.7 &
  link=$!
  count flash 'qos1 clean down|nats down|sqlite' RATES=10 &
  flash=$!
  run 600 losses compare killed away
  wait $link || failed+=' link'
  wait $flash || failed+=' flash'
  [ -z "$failed" ] || { say "failed:$failed" && exit 1; }
  echo "Measured on $(date -u +%F) with $build, on $(machine | paste -sd' ')." >"$out/about.txt"
  python3 -B benches/compare/report.py "$out"
  exit 0
fi
if [ -n "$rate" ]; then
  for number in 1 2 3; do
    run 600 "wrk-$number" compare wrk --at-once ${quick:+"$quick"}
    cat "$out/wrk-$number.txt"
  done
  [ -z "$failed" ] || exit 1
  exit 0
fi
if [ -n "$quick" ]; then
  run 400 http compare --quick
  run 60 mqtt mqtt publish 1 1
  run 120 drain drain --events 200000 --pairs 1
else
  run 2700 http compare
  run 240 mqtt mqtt publish 3 5
  run 60 mqtt-connections mqtt connections 10000
  run 500 drain drain --pairs 5
fi
run 90 outbox outbox single many

others() {
  echo '| others | Tidegate | other | ratio |'
  echo '|---|---|---|---|'
  grep -h '^|' "$out"/{mqtt,drain,outbox}.txt || true
}

{
  echo "$(date -u +%F) on $(machine | paste -sd' ')"
  echo
  cat "$out/http.txt"
  echo
  others
  if [ -z "$quick" ]; then
    printf '\n10,000 MQTT connections, each publishes once a second:\n\n'
    sed 's/^/- /' "$out/mqtt-connections.txt"
  fi
} >"$out/result.md"
cat "$out/result.md"
[ -z "$failed" ] || { say "failed:$failed" && exit 1; }
