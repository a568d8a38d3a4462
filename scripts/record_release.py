#!/usr/bin/env python3
"""Runs a small fleet with a release's program, and packs its directories for the tests in tests/upgrades.

usage: scripts/record_release.py PROGRAM FIRST_PORT tests/data/releases/NAME.tar.zst

The archive has a server, its backup, two gateways and an operator's login, and in `shown.json` what the server has
shown. The fleet uses ten ports from FIRST_PORT on, so give each release others. All processes run with a clock in the
past, which the tests continue, so nothing in the archive expires.
"""

import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import tarfile
import threading
import time
import urllib.request
from collections.abc import Callable, Mapping
from compression.zstd import CompressionParameter
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

# Some files keep absolute paths. This one names no machine.
ROOT = Path("/tmp/tidegate-release")
START = datetime(2026, 3, 2, 9, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)
PATIENCE_S = 60
GATEWAYS = ("store", "north")

PAST = "from=2026-02-09T00:00:00Z&to=2026-03-02T00:00:00Z"
RECENT = "from=2026-03-06T10:00:00Z&to=2026-03-07T08:00:00Z"
ALL = "from=2026-02-01T00:00:00Z&to=2026-03-08T00:00:00Z"
PAGES = {
    "events": f"/v1/export?format=ndjson&lane=telemetry&{ALL}",
    "readings": f"/v1/export?format=csv&{ALL}",
    "chart of hours": f"/v1/series?gateway=store&device=freezer-1&step=1h&{PAST}",
    "chart of quarter hours": f"/v1/series?gateway=store&device=freezer-1&step=15min&{RECENT}",
    "chart of minutes": "/v1/series?gateway=store&device=freezer-1&step=1min"
    "&from=2026-03-07T06:00:00Z&to=2026-03-07T08:00:00Z",
    "chart of a meter": f"/v1/series?gateway=north&device=meter&step=1d&time_zone=UTC&{PAST}",
    "episodes": f"/v1/episodes?{ALL}",
    "alerts": "/v1/alerts",
    "descriptions": "/v1/descriptions",
    "devices": "/v1/devices",
    "device configurations": "/v1/device-configs",
    "gateways": "/v1/gateways",
    "rollouts": "/v1/rollouts",
    "documents": "/v1/documents",
    "models": "/v1/models",
    "erasures": "/v1/erasures",
    "operators": "/v1/operators",
    "audit": "/v1/audit",
}

EDGE_TOML = """\
[gateway]
data_dir = "$CONFIG_DIR/data"
hardware_id = "board-{name}"

[http]
listen = "{listen}"

[mqtt]
listen = "off"

[[alert]]
name = "siren"
device = "pump"
series = "bar"
below = 2
topic = "cmnd/siren/POWER"
"""


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


class Fleet:
    def __init__(self, program: Path, first_port: int) -> None:
        self.program = program
        self.first_port = first_port
        self.api = f"https://localhost:{first_port + 1}"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.passphrase = ""
        self.clock_error = START - datetime.now(UTC)
        self.skipped = timedelta()
        clock = ROOT / "clock"
        clock.mkdir(parents=True)
        source = Path(__file__).parent.parent / "tests/support/running_time.c"
        subprocess.run(["cc", "-shared", "-fPIC", source, "-ldl", "-o", clock / "library.so"], check=True)
        self.env = {
            "PATH": os.environ["PATH"],
            "LD_PRELOAD": str(clock / "library.so"),
            "RUNNING_TIME_FILE": str(clock / "pace"),
            "XDG_CONFIG_HOME": str(ROOT / "operator"),
            "TZ": "UTC",
        }
        self.skip(timedelta())
        # The certificate is valid only by the fleet's clock.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
        handlers = [urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)]
        self.client = urllib.request.build_opener(*handlers)

    def now(self) -> datetime:
        return datetime.now(UTC) + self.clock_error + self.skipped

    def skip(self, duration: timedelta) -> None:
        """Lets time pass. running_time.c explains the fields."""
        self.skipped += duration
        ahead_ns = int(self.skipped.total_seconds() * 1e9)
        wall_ns = int(self.clock_error.total_seconds() * 1e9)
        pace = Path(self.env["RUNNING_TIME_FILE"])
        pace.with_suffix(".new").symlink_to(f"0 {ahead_ns} 1 {wall_ns} 0 1")
        pace.with_suffix(".new").replace(pace)

    def run(self, line: str) -> str:
        env = {**self.env, "TIDEGATE_PASSPHRASE": self.passphrase} if self.passphrase else self.env
        command = [str(self.program), *shlex.split(line)]
        done = subprocess.run(command, cwd=ROOT, env=env, input="", capture_output=True, text=True, check=False)
        if done.returncode != 0:
            sys.exit(f"tidegate {line}:\n{done.stdout}{done.stderr}")
        return done.stdout

    def manage(self, line: str) -> str:
        return self.run(f"{line} --config server/cloud.toml")

    def start(self, *names: str) -> None:
        for name in names:
            mode = "cloud" if name == "server" else "edge"
            with (ROOT / f"{name}.log").open("ab") as log:
                command = [str(self.program), mode, "--config", str(ROOT / name / f"{mode}.toml")]
                self.processes[name] = subprocess.Popen(command, env=self.env, stdout=log, stderr=log)
            if name == "server":
                self.wait("/readyz", lambda page: page["status"] == "ready")
            else:
                self.wait(f"{self.gateway_url(name)}/v1/status", lambda status: "lanes" in status)

    def stop(self, *names: str) -> None:
        for name in names:
            process = self.processes.pop(name)
            process.terminate()
            process.wait(PATIENCE_S)

    def gateway_url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.first_port + 4 + GATEWAYS.index(name)}"

    def request(self, path: str, body: str | None = None, content_type: str = "application/json") -> str:
        headers = {"content-type": content_type}
        if path.startswith("/"):
            headers["authorization"] = "Bearer " + (ROOT / "server/admin.token").read_text().strip()
            path = self.api + path
        data = None if body is None else body.encode()
        with self.client.open(urllib.request.Request(path, data, headers), timeout=PATIENCE_S) as response:
            return str(response.read().decode())

    def wait(self, path: str, is_wanted: Callable[[Any], bool]) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while True:
            try:
                answer = self.request(path)
                if is_wanted(json.loads(answer)):
                    return
            except OSError as error:
                answer = str(error)
            if time.monotonic() > deadline or any(process.poll() for process in self.processes.values()):
                sys.exit(f"{path} still answers {answer}; the logs are in {ROOT}")
            time.sleep(0.3)

    def post(self, gateway: str, device: str, *readings: Mapping[str, object]) -> None:
        lines = "".join(json.dumps(reading) + "\n" for reading in readings)
        self.request(f"{self.gateway_url(gateway)}/v1/devices/{device}/events", lines, "application/x-ndjson")

    def wait_until_stored(self) -> None:
        for name in GATEWAYS:
            status = f"{self.gateway_url(name)}/v1/status"
            self.wait(status, lambda status: all(lane["backlog_events"] == 0 for lane in status["lanes"]))
        time.sleep(3)
        now_ms = self.now().timestamp() * 1000
        self.wait("/v1/devices", lambda page: (page["complete_ms"] or 0) > now_ms)

    def wait_for_alerts(self, *rules: str) -> None:
        """Waits until exactly these rules fire, and the receiver knows it."""

        def is_told(page: Any) -> bool:
            firing = sorted(alert["rule"] for alert in page["items"] if alert["state"] == "firing")
            return firing == sorted(rules) and page["receivers"][0]["waiting"] == 0

        self.wait("/v1/alerts", is_told)


def set_up(fleet: Fleet) -> None:
    port = fleet.first_port
    said = fleet.run(f"init --name localhost --dir server --port {port} --api-port {port + 1} --local-port {port + 2}")
    fleet.passphrase = re.findall(r"TIDEGATE_PASSPHRASE=(\S+)", said)[0]
    (ROOT / "backup").mkdir()
    config = ROOT / "server/cloud.toml"
    text = re.sub(r"(?m)^#dir = .*backup.*$", 'dir = "$CONFIG_DIR/../backup"', config.read_text())
    config.write_text(text.replace('kind = "files"', 'kind = "files"\nkeep_for = "3d"'))
    fleet.start("server")
    fleet.run(re.findall(r"tidegate (operators login .*)", said)[0])

    for name in GATEWAYS:
        (ROOT / name).mkdir()
        listen = fleet.gateway_url(name).removeprefix("http://")
        (ROOT / name / "edge.toml").write_text(EDGE_TOML.format(name=name, listen=listen))
        token = fleet.manage("gateways token create --group plant").strip()
        fleet.run(f"join {token} --id {name} --config {name}/edge.toml")
    fleet.start(*GATEWAYS)
    fleet.wait("/v1/gateways", lambda page: [gateway["present"] for gateway in page["items"]] == [True, True])


def post_history(fleet: Fleet, since: datetime, gap: timedelta) -> None:
    times = [since + index * gap for index in range((fleet.now() - since) // gap)]
    temperatures = [{"time": at.isoformat(), "t": -20 + index % 7 / 4} for index, at in enumerate(times)]
    fleet.post("store", "freezer-1", *temperatures)
    counts = [{"time": at.isoformat(), "energy": 150 * ((at - START + 30 * DAY) / HOUR)} for at in times]
    fleet.post("north", "meter", *counts)
    fleet.post("north", "tenant", {"energy": 7})
    fleet.wait_until_stored()


def pass_days(fleet: Fleet, days: int) -> None:
    """The server keeps running, because only that time lets events expire."""
    fleet.stop(*GATEWAYS)
    for _ in range(days):
        fleet.skip(DAY)
        time.sleep(4)
    fleet.start(*GATEWAYS)


def make_history(fleet: Fleet) -> None:
    """The first events expire, so only history has their readings. The second ones are in Parquet files."""
    post_history(fleet, START - 22 * DAY, HOUR / 2)
    pass_days(fleet, 4)
    if fleet.request(f"/v1/export?format=ndjson&lane=telemetry&{PAST}"):
        sys.exit("the first events have not expired")
    post_history(fleet, START + 3 * DAY, HOUR / 6)
    pass_days(fleet, 1)
    post_history(fleet, START + 4 * DAY, HOUR / 6)
    fleet.manage("devices erase tenant --gateway north --reason 'request 41' --yes")


def change_settings(fleet: Fleet) -> None:
    has_name_label = "disk-full" in fleet.request("/v1/alerts/rules")
    fleet.manage("gateways set store " + ("--label 'name=Harbor store'" if has_name_label else "--name 'Harbor store'"))
    fleet.manage("devices set freezer-1 --gateway store --label 'name=Fish freezer'")
    fleet.manage("devices series set t --device 'freezer-*' --label Air --unit °C --no-value -127 --yes")
    fleet.manage("devices series set energy --counter --scale 0.001 --unit kWh --yes")
    fleet.manage("""devices config set freezer-1 --gateway store --data '{"setpoint":-20}'""")
    fleet.manage("operators add anna --role viewer")

    (ROOT / "limits.json").write_text('{"limit":1}')
    fleet.manage("model publish limits limits.json")
    fleet.manage("model rollout limits 1 --group plant --waves 100% --soak 0s --wait")
    for layer, audience, text in [
        ("fleet", "--all", '[log]\nlevel = "info"\n'),
        ("plant", "--group plant", "[http]\nmax_batch = 5000\n"),
    ]:
        (ROOT / f"{layer}.toml").write_text(text)
        fleet.manage(f"config push {layer}.toml {audience} --waves 100% --soak 0s --wait")

    # These events make the log so long that the server saves a snapshot of it.
    (ROOT / "north.toml").write_text('[log]\nlevel = "info"\n')
    fleet.manage("config push north.toml --gateway north --waves 100% --soak 1h")
    rollouts = json.loads(fleet.request("/v1/rollouts"))["items"]
    soaking = next(rollout["id"] for rollout in rollouts if rollout["stage"] == "running")
    while b"saved a snapshot of the rollout log" not in (ROOT / "server.log").read_bytes():
        fleet.request(f"/v1/rollouts/{soaking}/pause", json.dumps({"reason": "inventory " * 70}))
        fleet.request(f"/v1/rollouts/{soaking}/resume", "{}")
    fleet.manage(f"rollout abort {soaking} --reason 'not needed'")
    time.sleep(5)
    fleet.wait("/v1/gateways", lambda page: all(gateway["trial"] is None for gateway in page["items"]))

    (ROOT / "fleet.toml").write_text('[log]\nlevel = "warn"\n')
    fleet.manage("config push fleet.toml --all --waves 50%,100% --soak 0s --require-approval")
    fleet.wait("/v1/rollouts", lambda page: any(rollout.get("waits_for_approval") for rollout in page["items"]))


def raise_alerts(fleet: Fleet) -> None:
    fleet.manage(f"alerts receivers set phone --url http://127.0.0.1:{fleet.first_port + 3}/hook --format text")
    for rule in [
        "too-warm --device 'freezer-*' --series t --above -15",
        "door-open --series door --equals open",
        "probe-dead --when silent --device 'freezer-*' --series t --for 6h",
        "odd --when alarm",
        "gateway-offline --for 30min",
        "north-unhealthy --when unhealthy --gateway north",
        "audit-gap --for 10min",
    ]:
        fleet.manage(f"alerts set {rule} --yes")
    if "disk-full" in fleet.request("/v1/alerts/rules"):
        fleet.manage("alerts set server-disk --severity critical --yes")
    time.sleep(5)

    fleet.post("store", "door", {"door": "open"})
    fleet.wait_for_alerts("door-open")
    fleet.post("store", "door", {"door": "closed"})
    fleet.post("store", "freezer-1", {"t": -5})
    fleet.post("store", "freezer-2", {"t": -4.5})
    fleet.post("store", "freezer-3", {"t": -20})
    fleet.post("north", "pump", {"bar": 0.5})
    fleet.wait_for_alerts("too-warm", "too-warm", "siren")
    fleet.manage("alerts ack too-warm --device freezer-2")
    fleet.manage("alerts silence door-open --for 8h --reason delivery")
    fleet.wait_until_stored()


def record(fleet: Fleet) -> None:
    # A start puts history into the backup.
    fleet.stop("server")
    fleet.start("server")
    fleet.wait("/v1/gateways", lambda page: all(gateway["present"] for gateway in page["items"]))
    fleet.wait("/v1/status", lambda status: status["backup"]["complete_ms"] is not None)
    fleet.wait_until_stored()
    pages = {name: {"path": path, "answer": fleet.request(path)} for name, path in PAGES.items()}
    fleet.stop("server")

    # The backlog has the start of an episode.
    fleet.post("store", "freezer-3", {"t": -3})
    fleet.post("store", "counter", *({"n": number} for number in range(100)))
    time.sleep(3)
    fleet.stop(*GATEWAYS)
    shown = {
        "ended_ms": int(fleet.now().timestamp() * 1000),
        "first_port": fleet.first_port,
        "passphrase": fleet.passphrase,
        "pages": pages,
    }
    (ROOT / "shown.json").write_text(json.dumps(shown, indent=1))


def pack(archive: Path) -> None:
    def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(archive, "w:zst", options={CompressionParameter.compression_level: 19}) as tar:
        for name in ["shown.json", "server", "backup", "operator", *GATEWAYS]:
            tar.add(ROOT / name, name, filter=without_owner)


def main() -> None:
    if len(sys.argv) != 4:
        sys.exit(__doc__)
    shutil.rmtree(ROOT, ignore_errors=True)
    fleet = Fleet(Path(sys.argv[1]).resolve(), int(sys.argv[2]))
    receiver = HTTPServer(("127.0.0.1", fleet.first_port + 3), Receiver)
    threading.Thread(target=receiver.serve_forever, daemon=True).start()
    try:
        set_up(fleet)
        make_history(fleet)
        change_settings(fleet)
        raise_alerts(fleet)
        record(fleet)
    finally:
        fleet.stop(*fleet.processes)
    pack(Path(sys.argv[3]))
    shutil.rmtree(ROOT)


if __name__ == "__main__":
    main()
