"""Measures how the cloud's costs grow with the fleet: a start, a commit, a second worker, memory, the console.

    sudo TIDEGATE=PROGRAM python3 -B scale.py start [BEFORE] | commit BEFORE | workers | memory | page BEFORE

BEFORE is a program to compare with. `workers` needs PostgreSQL and the control group `cpu`, and the others need the
packages pulsar-client and cryptography.
"""

import base64
import contextlib
import glob
import json
import os
import re
import statistics
import sys
import time

import rig
from rig import TIDEGATE, Cloud, Gateway, Host, at_exit, consumer, ports, read, reading, request, run, sandbox
from rig import start, table, turns, usage, wait, wait_stored, write

NO_HISTORY = {"enabled": False}
# With these files of the control process, a worker checks the tag of each batch.
JOIN = {"bundle_file": "bundle.json", "secret_file": "join.secret"}
# One gateway for each of four partitions.
NAMES = ("gw-0", "gw-15", "gw-4", "gw-1")
REPORT_TYPE = b"application/vnd.tidegate.report.v1+json"
END_OF_TIME = {"cluster": "", "at_ms": 2**62, "ends": {}}


def producer(cloud, topic, **options):
    import pulsar

    client = pulsar.Client(cloud.url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
    at_exit.callback(client.close)
    return client.create_producer(f"persistent://tidegate/{topic}", block_if_queue_full=True, **options)


def report(gateway, key, count, **more):
    """Returns a signed heartbeat of a gateway that has delivered `count` events."""
    runs = [{"id": "00ff00ff00ff00ff", "first": 1, "last": count}]
    present = {"uptime_s": count, "next_s": 60, "lanes": [{"name": "telemetry", "events": 0, "bytes": 0}]}
    fields = {"gateway": gateway, "incarnation": "00ff00ff00ff00ff", "process": "ff00ff00ff00ff00", "software": "0.3.0"}
    fields |= {"committed": {"number": 0}, "progress": [{"lane": "telemetry", "confirmed": count, "runs": runs}]}
    line = json.dumps(fields | {"what": {"present": present | more}}).encode()
    signature = key.sign(b"DSSEv1 %d %s %d %s" % (len(REPORT_TYPE), REPORT_TYPE, len(line), line))
    public, signature = (base64.b64encode(raw).decode() for raw in (key.public_key().public_bytes_raw(), signature))
    return line + b"\n" + json.dumps({"key": f"tidegate-pub-ed25519:{public}", "sig": signature}).encode()


def register(cloud, port, keys):
    """Writes the records of gateways that have joined with `keys`, and waits until the process at `port` has read them."""
    records = producer(cloud, "rollouts/keys")
    for gateway, key in keys.items():
        public = base64.b64encode(key.public_key().public_bytes_raw()).decode()
        join = {"gateway": gateway, "key": f"tidegate-pub-ed25519:{public}", "hardware": "", "tag_secret": "00" * 32}
        join |= {"permit": {"receipt": {"profile": {"groups": [], "labels": {}}, "joined_ms": 1}}}
        # The events of these benchmarks have no tags, and count because they come before this cut.
        record = {"version": 1, "at_ms": 1, "by": "", "change": {"joined": join | {"cut": END_OF_TIME}}}
        records.send_async(json.dumps(record).encode(), None)
    records.flush()
    wait(port, f"/v1/gateways/{gateway}", lambda known: known["standing"] == "joined")


def restart(program, cloud, port, last_gateway, count):
    """Returns a process once it has read all reports, and the seconds of processor time that this took."""
    _, process = consumer(program, cloud, port, history=NO_HISTORY)
    wait(port, "/v1/status", lambda status: not status["control"]["reading"])
    seconds = usage(process)[0]
    assert json.loads(request(port, f"/v1/gateways/{last_gateway}"))["uptime_s"] == count
    return process, seconds


def start_cost(cloud, before=None):
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    keys = {f"gw-{n}": Ed25519PrivateKey.generate() for n in range(int(os.environ.get("GATEWAYS", 2000)))}
    reports, last = producer(cloud, "reports/gateways"), list(keys)[-1]
    (port, process), sent, rows = consumer(TIDEGATE, cloud, history=NO_HISTORY), 0, []
    register(cloud, port, keys)
    for count in map(int, os.environ.get("EACH", "10 100").split()):
        for sent in range(sent + 1, count + 1):
            for gateway, key in keys.items():
                reports.send_async(report(gateway, key, sent), None, partition_key=gateway)
        reports.flush()
        wait(port, f"/v1/gateways/{last}", lambda state: state["uptime_s"] == count)
        time.sleep(10)  # a fleet's reports are spread over a minute, so a snapshot that is due has been saved
        # The worst case: almost the next snapshot's worth of reports has arrived since.
        for gateway in list(keys)[1:]:
            reports.send_async(report(gateway, keys[gateway], count), None, partition_key=gateway)
        process.kill()
        process.wait()
        reports.flush()
        old = float("nan")
        if before:
            earlier, old = restart(before, cloud, next(ports), last, count)
            earlier.kill()
        process, new = restart(TIDEGATE, cloud, port, last, count)
        time.sleep(5)
        peak = int(read(f"/proc/{process.pid}/status").split("VmHWM:")[1].split()[0])
        rows.append([len(keys), len(keys) * count, f"{old:.2f}", f"{new:.2f}", f"{new / old:.3f}", peak // 1000])
    table(["Gateways", "Reports", "Processor seconds before", "now", "ratio", "peak resident MB"], rows)


def commit_cost(cloud, before):
    events, sent, rows = producer(cloud, "telemetry/telemetry-partition-0", batching_enabled=True), 0, []

    def send(gateway, seq):
        events.send_async(b"{}", None, properties={"tg_stream": f"gw-{gateway}.00ff00ff00ff00ff.telemetry", "tg_seq": str(seq)})

    def written(process):
        return int(read(f"/proc/{process.pid}/io").split("wchar:")[1].split()[0])

    def mean_cost(program):
        nonlocal sent
        (port, process), costs = consumer(program, cloud, history=NO_HISTORY), []
        for _ in range(11):
            begun, sent = written(process), sent + 1
            send(0, sent)
            events.flush()
            time.sleep(2)  # the answers to polling would count too
            costs.append(written(process) - begun)
            wait(port, "/v1/audit?gateway=gw-0", lambda audit: audit["totals"]["delivered"] == sent)
        process.terminate()
        process.wait()
        return round(statistics.mean(costs[1:]))

    for known in (1, 100_000):
        for gateway in range(1, known):
            send(gateway, 1)
        rows.append([known, mean_cost(before), mean_cost(TIDEGATE)])
    table(["Known streams", "Bytes written per commit before", "now"], rows)


def memory(cloud):
    """Each gateway has a key, a report, a stream, and as many pushes as a gateway's history holds."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    reports = producer(cloud, "reports/gateways")
    events, log = producer(cloud, "telemetry/telemetry-partition-0", batching_enabled=True), producer(cloud, "rollouts/config")
    resident = lambda process, kind: int(read(f"/proc/{process.pid}/status").split(kind)[1].split()[0]) // 1000
    (port, process), known, rows = consumer(TIDEGATE, cloud, history=NO_HISTORY), 0, []
    # The process has no controller key, because the embedded broker cannot hold that many inboxes.

    def append(**what):
        log.send(json.dumps({"at_ms": 1, "by": {"operator": {"name": "bench"}}, "what": what}).encode())

    def page_ms():
        begun = time.monotonic()
        assert len(json.loads(request(port, f"/v1/gateways?limit=100&after=gw-{known // 2:06}"))["items"]) == 100
        return (time.monotonic() - begun) * 1000

    for size in (1000, 100_000):
        names, known = [f"gw-{n:06}" for n in range(known, size)], size
        keys = {gateway: Ed25519PrivateKey.generate() for gateway in names}
        register(cloud, port, keys)
        for gateway, key in keys.items():
            reports.send_async(report(gateway, key, 1), None, partition_key=gateway)
            events.send_async(b"{}", None, properties={"tg_stream": f"{gateway}.00ff00ff00ff00ff.telemetry", "tg_seq": "1"})
        for push in range(8):
            for first in range(0, len(names), 1000):
                append(assigned={"gateways": names[first : first + 1000], "target": {"layers": [["fleet", f"{push:064}"]]}})
        wait(port, f"/v1/gateways/{names[-1]}", lambda state: state["present"] and state["assignment"]["number"] >= size // 125)
        wait(port, f"/v1/audit?gateway={names[-1]}", lambda audit: audit["totals"]["delivered"] == 1)
        time.sleep(10)
        page = statistics.median(page_ms() for _ in range(200))
        rows.append([size, resident(process, "VmRSS:"), resident(process, "VmHWM:"), f"{page:.2f}"])
    table(["Gateways", "Resident MB", "Peak MB", "ms for a page of 100 gateways"], rows)


def fill(cloud, gateways, devices_each):
    """Gives the cloud gateways that are online, and devices with one event each."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    wait(cloud.http, "/v1/status", lambda status: status["ready"] and not status["control"]["reading"])
    keys = {f"gw-{n:03}": Ed25519PrivateKey.generate() for n in range(gateways)}
    register(cloud, cloud.http, keys)
    reports = producer(cloud, "reports/gateways")
    events = producer(cloud, "telemetry/telemetry-partition-0")
    health = {"free_bytes": 10**10, "flash_bytes_per_day": 10**8, "link_bytes": 10**6, "restarts": 0}
    for gateway, key in keys.items():
        for seq in range(1, devices_each + 1):
            properties = {"tg_stream": f"{gateway}.00ff00ff00ff00ff.telemetry", "tg_seq": str(seq)}
            properties |= {"ce_subject": f"dev-{seq}", "ce_type": "reading", "content-type": "application/json"}
            events.send_async(b'{"temperature":-19.5,"rssi":-70}', None, properties=properties)
        reports.send_async(report(gateway, key, devices_each, next_s=900, health=health), None, partition_key=gateway)
    wait(cloud.http, "/v1/devices", lambda page: page["total"] == gateways * devices_each, pause=2)
    wait(cloud.http, "/v1/status", lambda status: status["control"]["present"] == gateways)


def page_cost(cloud, before):
    """Sends the requests of an open start page for three minutes. That of BEFORE is the list of gateways."""
    os.mkdir("before")
    os.chdir("before")
    rig.SERVER = before
    clouds = {"before": Cloud(), "now": cloud}
    for each in clouds.values():
        fill(each, gateways=500, devices_each=10)
    time.sleep(10)
    costs_ms = {name: [] for name in clouds}
    for refresh, name in turns(list(clouds), 36):
        paths = ["/v1/status", "/v1/alerts", "/v1/names"]
        paths.append("/v1/sites?limit=50" if name == "now" else "/v1/gateways?limit=100")
        if name == "before" and refresh % 12 == 0:
            paths.append("/v1/forecast")
        begun = usage(clouds[name].process)[0]
        for path in paths:
            request(clouds[name].http, path)
        costs_ms[name].append((usage(clouds[name].process)[0] - begun) * 1000)
        time.sleep(2.5)
    sites = json.loads(request(cloud.http, "/v1/sites"))
    assert not sites["unknown"] and sites["items"][0]["devices"]["total"] == 10, sites
    rows = []
    for title, pick in {"First": lambda costs: costs[0], "Median": statistics.median, "Mean": statistics.mean}.items():
        old, new = pick(costs_ms["before"]), pick(costs_ms["now"])
        rows.append([title, f"{old:.1f}", f"{new:.1f}", f"{new / old:.2f}"])
    table(["Refresh", "Processor ms before", "now", "ratio"], rows)


@contextlib.contextmanager
def quarter_core(process):
    is_v1 = os.path.isdir("/sys/fs/cgroup/cpu")
    group = f"/sys/fs/cgroup/{'cpu/' * is_v1}tidegate-{process.pid}"
    os.mkdir(group)
    try:
        write(f"{group}/cpu.cfs_quota_us", "25000") if is_v1 else write(f"{group}/cpu.max", "25000 100000")
        write(f"{group}/cgroup.procs", str(process.pid))
        yield
    finally:
        process.kill()
        process.wait()
        os.rmdir(group)


def workers(cloud):
    """Drains the same backlog with one worker and with two. The control process lacks their sink, so it takes no share."""
    programs, port, as_postgres = max(glob.glob("/usr/lib/postgresql/*/bin")), next(ports), {"user": "postgres"}
    os.mkdir("database")
    run("chown", "postgres", "database")
    run(f"{programs}/initdb", "--auth=trust", "--encoding=UTF8", "database", **as_postgres)
    start("postgres", f"{programs}/postgres", "-D", "database", "-p", str(port), "-k", "", **as_postgres)
    gateways, events = [Gateway(name, Host(), name, cloud) for name in NAMES], int(os.environ.get("EVENTS", 1_000_000))
    for gateway in gateways:
        wait(gateway.http, "/v1/status", bool)
        for first in range(0, events // len(gateways), 500):
            head = '"specversion":"1.0","source":"/plant","type":"reading"'
            event = lambda n: f'{{{head},"id":"{n}","subject":"dev-{n % 20}","data":{reading(n % 20).decode()}}}'
            request(gateway.http, "/v1/events", f"[{','.join(map(event, range(first, first + 500)))}]")
    wait_stored(cloud.http, events)
    stored_ms = time.time() * 1000
    wait(cloud.http, "/v1/devices?name=none", lambda page: (page["complete_ms"] or 0) > stored_ms)  # history is idle

    def measure(processes):
        name = f"run{next(ports)}"
        sink = [{"kind": "postgres", "url": f"postgres://postgres@127.0.0.1:{port}/postgres", "table": name}]
        sections = {"pulsar": {"service": cloud.url, "subscription": name}, "sink": sink, "join": JOIN}
        with contextlib.ExitStack() as limits:
            started = [consumer(TIDEGATE, cloud, role="worker", **sections) for _ in range(processes)]
            for http, process in started:
                limits.enter_context(quarter_core(process))
            for http, _ in started:
                wait(http, "/readyz", bool)

            def reach(share):
                stored = lambda http: re.findall(rb"(?m)^tidegate_cloud_stored_total.* (\d+)$", request(http, "/metrics"))
                while (count := sum(int(n) for http, _ in started for n in stored(http))) < share * events:
                    time.sleep(0.2)
                return count, time.monotonic()

            (first, begun), (last, ended) = reach(0.15), reach(0.85)
            reach(1)
        sql = lambda query: run(f"{programs}/psql", "-h", "127.0.0.1", "-p", port, "-U", "postgres", "-Atc", query)
        assert int(sql(f"select count(*) from {name}")) == events
        sql(f"drop table {name} cascade")
        return (last - first) / (ended - begun)

    rounds = [(measure(1), measure(2)) for _ in range(3)]
    table(["Events/s of one worker", "of two", "ratio"], [[f"{a:.0f}", f"{b:.0f}", f"{b / a:.2f}"] for a, b in rounds])
    print(f"The median ratio is {statistics.median(b / a for a, b in rounds):.2f}, and the target is at least 1.8.")


others = list(map(os.path.abspath, sys.argv[2:]))
with sandbox():
    parts = {"start": start_cost, "commit": commit_cost, "workers": workers, "memory": memory, "page": page_cost}
    parts[sys.argv[1]](Cloud(), *others)
