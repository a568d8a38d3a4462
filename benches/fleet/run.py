"""Simulates a fleet on a real Pulsar with two brokers, tokens and permissions, and prints the cost per gateway.

The gateways join, deliver and report. They then take a push in waves, during which one broker is killed for good. The
run fails unless all gateways take the push and the topics hold every event once.
"""

import argparse
import base64
import contextlib
import glob
import hmac
import json
import os
import resource
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request

PULSAR_SH = os.path.abspath(os.path.join(os.path.dirname(__file__), "../../deploy/pulsar/pulsar.sh"))
SECRET = os.urandom(16).hex().encode()
TENANT, LANE = "fleet", "telemetry"
PATIENCE_S, PAGE = 1200, 500
# Joins of which one figure is the mean. Others come first, in another tenant, and warm up the JVMs.
SAMPLE, WARM_UP = 100, 1000


def token(role):
    encode = lambda data: base64.urlsafe_b64encode(data).rstrip(b"=")
    signed = encode(b'{"alg":"HS256"}') + b"." + encode(json.dumps({"sub": role}).encode())
    return (signed + b"." + encode(hmac.digest(SECRET, signed, "sha256"))).decode()


def free_port():
    """Returns a port below those that outgoing connections get."""
    for free_port.last in range(getattr(free_port, "last", 21000) + 1, 32000):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("", free_port.last))
            return free_port.last


def run(*command):
    done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    if done.returncode:
        sys.exit(f"{command[:3]} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def write(path, text):
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        file.write(text)
    return os.path.abspath(path)


def read(path):
    with open(path) as file:
        return file.read()


def progress(text):
    print(f"{time.strftime('%X')} {text}", file=sys.stderr, flush=True)


def table(head, rows):
    for row in [head, ["---"] * len(head), *rows]:
        print("| " + " | ".join(map(str, row)) + " |")
    print(flush=True)


def processor_s(*pids):
    """Leaves out Java's compiler, which would make the first measurements look expensive."""
    ticks = lambda stat: sum(map(int, stat.rsplit(")", 1)[1].split()[11:13]))
    total = sum(ticks(read(f"/proc/{pid}/stat")) for pid in pids)
    for path in (path for pid in pids for path in glob.glob(f"/proc/{pid}/task/*/stat")):
        with contextlib.suppress(OSError):
            total -= ticks(stat) if "CompilerThre" in (stat := read(path)) else 0
    return total / os.sysconf("SC_CLK_TCK")


def resident_mb(pid):
    return int(read(f"/proc/{pid}/status").split("VmRSS:")[1].split()[0]) / 1000


def request(url, bearer, body=None, context=None):
    headers = {"authorization": f"Bearer {bearer}", "content-type": "application/json"}
    data = None if body is None else json.dumps(body).encode()
    with urllib.request.urlopen(urllib.request.Request(url, data, headers), timeout=120, context=context) as response:
        return json.loads(response.read() or "null")


def wait(what, read_state, is_done):
    """Returns the seconds until `is_done` accepts the state."""
    begun = shown = time.monotonic()
    state = None
    while time.monotonic() < begun + PATIENCE_S:
        with contextlib.suppress(OSError):
            if is_done(state := read_state()):
                return time.monotonic() - begun
        if time.monotonic() > shown + 20:
            shown = time.monotonic()
            progress(f"waiting for {what}: {str(state):.300}")
        time.sleep(1)
    sys.exit(f"timed out waiting for {what}: {state}")


class Broker:
    """The first broker's process also runs ZooKeeper and the bookie."""

    def __init__(self, name, role, heap, at_exit):
        self.dir, port, web_port = os.path.abspath(name), free_port(), free_port()
        self.url, self.admin = f"pulsar://127.0.0.1:{port}", f"http://127.0.0.1:{web_port}"
        settings = {
            "authenticationEnabled": "true",
            "authorizationEnabled": "true",
            "authenticationProviders": "org.apache.pulsar.broker.authentication.AuthenticationProviderToken",
            "tokenSecretKey": "data:;base64," + base64.b64encode(SECRET).decode(),
            "superUserRoles": "admin",
            "brokerClientAuthenticationPlugin": "org.apache.pulsar.client.impl.auth.AuthenticationToken",
            "brokerClientAuthenticationParameters": "token:" + token("admin"),
        }
        at_exit.callback(self.kill)
        run(PULSAR_SH, "start", "--dir", self.dir, "--port", port, "--web-port", web_port, "--bookie-port", free_port(),
            *role, "--heap", heap, "--log-level", "warn", "--wait", 300, "--admin-token", "pulsar.token",
            *(f"--conf={key}={value}" for key, value in settings.items()))  # fmt: skip
        self.pid = int(read(f"{self.dir}/pid"))

    def kill(self):
        run(PULSAR_SH, "kill", "--dir", self.dir)

    def live_heap_mb(self):
        """Needs jcmd, which only a JDK has."""
        with contextlib.suppress(OSError):
            return int(run("jcmd", self.pid, "GC.class_histogram").split()[-1]) / 1e6
        return float("nan")


class Site:
    """A cloud as `tidegate init` sets it up, and the simulator of its gateways."""

    def __init__(self, tenant, brokers, options, at_exit):
        self.tidegate, self.dir, self.port = f"{options.programs}/tidegate", os.path.abspath(tenant), free_port()
        first = brokers[0]
        run(self.tidegate, "init", "--name", "localhost", "--dir", self.dir, "--api-port", self.port, "--tenant", tenant,
            "--pulsar", first.url, "--admin", first.admin, "--token-file", "pulsar.token", "--token-key-file", "key")  # fmt: skip
        self.cli("broker", "provision", "--gateways", options.gateways if tenant == TENANT else 2000)
        admin = lambda path, body=None: request(f"{first.admin}/admin/v2/{path}", token("admin"), body)
        # One broker must be able to hold all connections, and this process has up to two per gateway.
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        self.per_connection = -(-2 * options.gateways // max(files - 6000, 1000))
        if self.per_connection > 1:
            for namespace in admin(f"namespaces/{tenant}"):
                if "/control-" in namespace:
                    admin(f"namespaces/{namespace}/permissions/gw.simulator", ["consume"])
        self.tls = ssl.create_default_context(cafile=f"{self.dir}/cloud/ca.pem")
        self.cloud = self.spawn("cloud", at_exit, self.tidegate, "cloud", "--config", f"{self.dir}/cloud.toml")
        wait("the cloud", lambda: self.get("/v1/status"), lambda status: status["ready"] and status["control"]["is_leader"])
        settings = {
            "join_token": self.cli("gateways", "token", "create").strip(),
            "ca_file": f"{self.dir}/cloud/ca.pem",
            "api_port": self.port,
            "brokers": [broker.url for broker in brokers],
            "tenant": tenant,
            "lane": LANE,
            "partitions": admin(f"persistent/{tenant}/telemetry/{LANE}/partitions")["partitions"],
            "events_per_minute": options.events,
            "per_connection": self.per_connection,
            "shared_token": token("gw.simulator"),
        }
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        program = f"{options.programs}/tidegate-fleet-simulator"
        self.simulator = self.spawn("simulator", at_exit, program, json.dumps(settings), **pipes)

    def spawn(self, name, at_exit, *command, **pipes):
        log = at_exit.enter_context(open(f"{self.dir}/{name}.log", "w"))
        process = subprocess.Popen(command, text=True, **{"stdout": log, "stderr": log, **pipes})
        at_exit.callback(process.kill)
        return process

    def cli(self, *arguments):
        return run(self.tidegate, *arguments, "--config", f"{self.dir}/cloud.toml")

    def get(self, path):
        return request(f"https://localhost:{self.port}{path}", read(f"{self.dir}/admin.token").strip(), None, self.tls)

    def order(self, command="count"):
        print(command, file=self.simulator.stdin, flush=True)
        return json.loads(self.simulator.stdout.readline() or sys.exit(read(f"{self.dir}/simulator.log")[-2000:]))


def join(site, brokers, joined, size):
    """Joins gateways until there are `size`, and returns a row with the cost of the last ones."""
    for count in [*range(joined + 1000, size - SAMPLE, 1000), size - SAMPLE]:
        site.order(f"join {count}")
        progress(f"{count} gateways have joined")
    used = lambda: (time.monotonic(), processor_s(*(broker.pid for broker in brokers)), processor_s(site.cloud.pid))
    before = used()
    site.order(f"join {size}")
    return [size, *(f"{(now - then) * 1000 / SAMPLE:.1f}" for then, now in zip(before, used()))]


def steady(site, brokers, size):
    """Connects the gateways, and returns a row with their cost during one minute."""
    site.order(f"start {size}")
    connecting = wait("connections", site.order, lambda counts: counts["connected"] == size)
    wait("reports", lambda: site.get("/v1/status")["control"]["present"], lambda present: present == size)
    used = lambda: (processor_s(*(broker.pid for broker in brokers)), processor_s(site.cloud.pid))
    before = used()
    time.sleep(60)
    pulsar, cloud = (f"{(now - then) * 1000 / size:.2f}" for then, now in zip(before, used()))
    heap = sum(broker.live_heap_mb() for broker in brokers)
    return [size, f"{connecting:.0f}", pulsar, cloud, f"{heap:.0f}", f"{resident_mb(site.cloud.pid):.0f}"]


def push_and_kill(site, brokers, size):
    document = write("document.toml", '[log]\nlevel = "info"\n')
    site.cli("config", "push", document, "--all", "--waves", "1%,10%,50%,100%", "--soak", "0s")
    begun, path = time.monotonic(), "/v1/rollouts/" + site.get("/v1/rollouts")["items"][0]["id"]
    rollout = lambda: {key: value for key, value in site.get(path).items() if key in ("stage", "wave", "succeeded")}
    wait("the third wave", rollout, lambda state: state["succeeded"] > size // 8)
    progress(f"killing a broker at {rollout()}")
    brokers[1].kill()
    time.sleep(2)
    lost = size - site.order()["connected"]
    returning = 2 + wait("connections", site.order, lambda counts: counts["connected"] == size)
    wait("the push", rollout, lambda state: state["stage"] != "running")
    assert rollout()["stage"] == "completed", rollout()
    # A rollout completes at 90%.
    for last in range(-1, size - 1, PAGE):
        path = f"/v1/gateways?limit={PAGE}" + (f"&after=gw-{last:06}" if last > 0 else "")
        versions = lambda: [gateway["committed"]["version"] for gateway in site.get(path)["items"]]
        wait("all gateways", versions, lambda found: found == [1] * min(PAGE, size - 1 - last))
    pushing = time.monotonic() - begun
    site.order("quiet")
    wait("receipts", site.order, lambda counts: counts["accepted"] == counts["confirmed"])
    events, audit = site.order()["accepted"], lambda: site.get("/v1/audit?limit=1")["totals"]
    wait("the audit", audit, lambda totals: totals["delivered"] >= events)
    totals = audit()
    head = ["Disconnected by the kill", "Seconds until all are back", "Seconds until all have the push"]
    row = [lost, f"{returning:.0f}", f"{pushing:.0f}", events]
    counts = [totals[key] for key in ("delivered", "missing", "duplicates_removed")]
    table([*head, "Events", "Stored", "Missing", "Duplicates in the topics"], [row + counts])
    assert counts == [events, 0, 0] and os.path.exists(f"/proc/{brokers[0].pid}"), totals


def main():
    parser = argparse.ArgumentParser(prog="scripts/bench.sh fleet", description=__doc__)
    parser.add_argument("gateways", type=int, metavar="N", help="number of gateways, from 200 on")
    parser.add_argument("--events", type=int, default=6, help="events per gateway and minute (default: 6)")
    parser.add_argument("--keep", metavar="DIR", help="keep data and logs in this new directory")
    parser.add_argument("--programs", type=os.path.abspath, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.gateways < 2 * SAMPLE:
        parser.error(f"N must be at least {2 * SAMPLE}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as at_exit:
        work = options.keep or at_exit.enter_context(tempfile.TemporaryDirectory())
        os.makedirs(work, exist_ok=True)
        os.chdir(work)
        write("pulsar.token", token("admin")), write("key", SECRET.decode())
        zookeeper, heap = free_port(), f"{1000 + options.gateways // 4}m"
        progress("starting Pulsar")
        roles = {"first": ["--zookeeper-port", zookeeper], "second": ["--join", zookeeper]}
        brokers = [Broker(name, role, heap, at_exit) for name, role in roles.items()]
        with contextlib.ExitStack() as warm_up:
            progress("warming up Pulsar with another tenant")
            Site("warm-up", brokers, options, warm_up).order(f"join {min(WARM_UP, options.gateways // 10)}")
        progress("provisioning")
        site, joins, costs, joined = Site(TENANT, brokers, options, at_exit), [], [], 0
        sizes = [size for size in (100, 1000, 10_000) if size + SAMPLE <= options.gateways] + [options.gateways]
        for size in sizes:
            joins.append(join(site, brokers, joined, size))
            progress(f"joining: {joins[-1]}")
            joined = size
        with contextlib.ExitStack() as again:
            joins.append([f"{SAMPLE} of a new fleet", *join(Site("new", brokers, options, again), brokers, 0, SAMPLE)[1:]])
        table(["Gateway", "ms per join", "Processor ms of Pulsar", "of the cloud"], joins)
        for size in sorted({options.gateways // 20, options.gateways // 4, options.gateways}):
            costs.append(steady(site, brokers, size))
            progress(f"running: {costs[-1]}")
        print(f"{site.per_connection} gateways per connection, {options.events} events per gateway and minute\n")
        head = ["Gateways", "Seconds to connect", "Processor ms per gateway and minute: Pulsar", "cloud"]
        table([*head, "Pulsar's live heap, MB", "Cloud's memory, MB"], costs)
        push_and_kill(site, brokers, options.gateways)


main()
