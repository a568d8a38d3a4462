#!/usr/bin/env bash
# Checks that every metric, label and label value in the dashboards and alerts exists in /metrics of a running edge or cloud process.
# Metrics that appear only after use are looked up in the source. Also runs the alert tests with promtool.
# usage: scripts/checks/observability.sh [TIDEGATE]    (target/debug/tidegate)
set -euo pipefail
cd "$(dirname "$0")/../.."
. scripts/lib/need.sh
. scripts/lib/not_run.sh
. scripts/lib/ports.sh
need curl=curl python3=python3
tidegate=$(realpath "${1:-target/debug/tidegate}")
work=$(mktemp -d)
pids=()
cleanup() {
  for pid in "${pids[@]}"; do kill "$pid" 2>/dev/null || true; done
  wait
  rm -rf "$work"
}
trap cleanup EXIT
reserve_ports
checks=0
ok() { checks=$((checks + 1)); echo "ok: $*"; }

python3 deploy/grafana/make.py "$work"
for name in edge cloud models; do cmp "$work/$name.json" "deploy/grafana/$name.json"; done
ok "the dashboards match the output of make.py"

# Start an edge with TLS and send it a valid and an invalid event, so that its metrics appear.
edge=127.0.0.1:${ports[0]} tls=127.0.0.1:${ports[1]} mqtt=127.0.0.1:${ports[2]} cloud=127.0.0.1:${ports[3]}
"$tidegate" keys server --name localhost --dir "$work/tls" >/dev/null
cat >"$work/edge.toml" <<TOML
[gateway]
data_dir = "$work/edge"
[http]
listen = "$edge"
tls_listen = "$tls"
[mqtt]
listen = "$mqtt"
[tls]
certificate_file = "$work/tls/server.pem"
key_file = "$work/tls/server.key"
TOML
"$tidegate" edge --config "$work/edge.toml" >"$work/edge.log" 2>&1 &
pids+=($!)
mkdir "$work/cloud"
(cd "$work/cloud" && TIDEGATE_HTTP_LISTEN=$cloud TIDEGATE_PULSAR_SERVICE=pulsar://127.0.0.1:1 exec "$tidegate" cloud) >"$work/cloud.log" 2>&1 &
pids+=($!)
# A second cloud process shows the metrics of the embedded broker.
server=127.0.0.1:${ports[4]}
mkdir "$work/server"
printf '[http]\nlisten = "%s"\n[pulsar]\nservice = "embedded"\n[broker]\nlisten = "127.0.0.1:%s"\n' "$server" "${ports[5]}" >"$work/server/cloud.toml"
(cd "$work/server" && exec "$tidegate" cloud --config cloud.toml) >"$work/server.log" 2>&1 &
pids+=($!)
answers() { for _ in $(seq 600); do curl -fsS -o /dev/null "$1" 2>/dev/null && return; sleep 0.1; done; tail "$work"/*.log >&2; return 1; }
answers "http://$edge/readyz"
answers "http://$cloud/healthz"
answers "http://$server/healthz"
curl -fsS -o /dev/null -H 'content-type: application/json' -d '{"n":1}' "http://$edge/v1/devices/d/events"
curl -sS -o /dev/null -H 'content-type: application/json' -d '{' "http://$edge/v1/devices/d/events"
curl -fsS "http://$edge/metrics" >"$work/metrics"
curl -fsS "http://$cloud/metrics" >>"$work/metrics"
# The API answers a moment before the broker's metrics are registered.
for _ in $(seq 600); do curl -fsS "http://$server/metrics" | grep '^tidegate_broker_' >>"$work/metrics" && break; sleep 0.1; done

python3 - "$work/metrics" <<'PYTHON'
import glob, json, re, subprocess, sys
# The label names and values of every exported sample.
shown = {}
for line in open(sys.argv[1]):
    if (m := re.match(r"(tidegate_\w+)(?:\{(.*)\})? ", line)):
        labels = shown.setdefault(m[1], {})
        for name, value in re.findall(r'(\w+)="([^"]*)"', m[2] or ""):
            labels.setdefault(name, set()).add(value)
# Registered metrics, some of which appear only after use.
source = subprocess.check_output(["cat", *glob.glob("src/**/*.rs", recursive=True)], text=True)
# They are registered by a call, or by a line of the `metrics!` macro: field: Type = "name", "help".
registered = set(re.findall(r'(?:register\(|: [\w<>, ]+ =)\s*"(\w+)",', source))
registered |= set(re.findall(r'"(cloud_gateway_\w+|cloud_problem)",', source))
# Its label values depend on the problems of the moment.
shown.pop("tidegate_cloud_problem", None)
PROMETHEUS = {"instance", "job", "le"}
texts = {}
for path in glob.glob("deploy/grafana/*.json"):
    for panel in json.load(open(path))["panels"]:
        for target in panel.get("targets", ()):
            texts[f"{path}: {panel['title']} {target['refId']}"] = target["expr"]
rules = open("deploy/prometheus/rules.yml").read()
for m in re.finditer(r"alert: (\w+)\n\s+expr: (.*?)\n\s+(?:for|labels):", rules, re.S):
    texts[f"rules.yml: {m[1]}"] = m[2]
assert len(texts) > 50, texts
wrong, later, names = [], set(), set()
for where, text in texts.items():
    # "up" comes from Prometheus itself and has the labels of service discovery.
    labels = {"namespace", "cluster", "service"} if re.search(r"\bup\{", text) else set()
    for name, selector in re.findall(r"(tidegate_\w+)(?:\{([^}]*)\})?", text):
        names.add(name)
        if name not in shown:
            base = re.sub(r"_(total|bucket|count|sum)$", "", name.removeprefix("tidegate_"))
            if base not in registered and base.removesuffix("_seconds") not in registered:
                wrong.append(f"{where}: {name} does not exist")
            later.add(name)
            labels = None
            continue
        if labels is not None:
            labels |= set(shown[name])
        for label, is_pattern, value in re.findall(r'(\w+)=(~?)"([^"]*)"', selector):
            if label in PROMETHEUS:
                continue
            for one in value.split("|"):
                if one not in shown[name].get(label, ()):
                    wrong.append(f"{where}: {name} has no {label}={one}")
    for by in re.findall(r"by \(([^)]*)\)", text) if labels is not None else ():
        for label in re.split(r",\s*", by):
            if label not in labels | PROMETHEUS:
                wrong.append(f"{where}: no metric in the query has the label {label}")
if wrong:
    sys.exit("\n".join(wrong))
print(f"ok: {len(names) - len(later)} metrics in {len(texts)} queries are exported by running processes; registered, but exported only after use: {', '.join(sorted(later))}")
PYTHON
checks=$((checks + 1))

has promtool || ! can_install || need_server prometheus || true
if command -v promtool >/dev/null 2>&1; then
  promtool check rules deploy/prometheus/rules.yml >/dev/null
  (cd deploy/prometheus && promtool test rules rules_test.yml rules_days_test.yml >/dev/null)
  ok "the alert tests"
  # Wrap the dashboard queries in rules, so that promtool parses them.
  python3 - "$work/queries.yml" <<'PYTHON'
import glob, json, sys
queries = [t["expr"] for p in glob.glob("deploy/grafana/*.json") for panel in json.load(open(p))["panels"] for t in panel.get("targets", ())]
plain = [q.replace("$__rate_interval", "5m").replace("$instance", ".*") for q in queries]
json.dump({"groups": [{"name": "queries", "rules": [{"record": f"query:{i}", "expr": q} for i, q in enumerate(plain)]}]}, open(sys.argv[1], "w"))
PYTHON
  promtool check rules "$work/queries.yml" >"$work/out" 2>&1 || { cat "$work/out" >&2; exit 1; }
  ok "the dashboard queries are valid"
else
  not_run 'the alert tests and the queries of the dashboards' 'they need promtool'
fi
finish_steps "$checks"
