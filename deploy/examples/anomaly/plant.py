"""Starts the example's processes (a Pulsar broker, the cloud, three gateways) and stops them on exit."""

import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

ROOT = Path(__file__).resolve().parents[3]
GATEWAYS = ("hall-a", "hall-b", "hall-c")
GROUP = "plant"
MODEL = "press-anomaly"
ALARM_ABOVE = 0.5  # the same for every version, because training shifts the scores
READY_SECONDS = 60
STOP_SECONDS = 15
LOG_LINES = 25


class Failed(Exception):
    """A step of the example failed. The message names it and may include the end of a log."""


def free_ports(count: int) -> list[int]:
    """Returns unused TCP ports."""
    sockets = [socket.socket() for _ in range(count)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    ports = [each.getsockname()[1] for each in sockets]
    for each in sockets:
        each.close()
    return ports


def get(url: str) -> Any:
    """Returns the response body, parsed if it is JSON, or None if the request fails."""
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            text = answer.read().decode()
    except (urllib.error.URLError, OSError):
        return None
    try:
        return json.loads(text)
    except ValueError:
        return text


class Process:
    """A Tidegate process with its own directory for configuration and log."""

    def __init__(self, program: Path, mode: str, directory: Path, config: str, port: int, join_token: str) -> None:
        directory.mkdir(parents=True)
        self.url, self.directory, self.log = f"http://127.0.0.1:{port}", directory, directory / "log"
        path = directory / f"{mode}.toml"
        path.write_text(f'[http]\nlisten = "127.0.0.1:{port}"\n\n{config}')
        if join_token:
            subprocess.run([program, "join", join_token, "--config", path], capture_output=True, check=True)
        with self.log.open("wb") as log:
            # In a new session, the child does not get Ctrl-C, so this script can stop the processes in order.
            self.child = subprocess.Popen(
                [program, mode, "--config", path],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def tail(self) -> str:
        """Returns the last lines of the log."""
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-LOG_LINES:])

    def wait_ready(self) -> None:
        """Waits until /readyz succeeds."""
        wait(f"{self.directory.name} to be ready", READY_SECONDS, lambda: get(f"{self.url}/readyz") is not None, self)

    def stop(self) -> None:
        """Sends SIGTERM, then SIGKILL after STOP_SECONDS."""
        self.child.terminate()
        try:
            self.child.wait(STOP_SECONDS)
        except subprocess.TimeoutExpired:
            self.child.kill()
            self.child.wait()


def wait(what: str, seconds: float, is_so: Callable[[], bool], of: Process | None = None) -> None:
    """Waits until `is_so` returns true. Fails after `seconds`, or when the process `of` exits."""
    end = time.monotonic() + seconds
    while not is_so():
        if of is not None and of.child.poll() is not None:
            raise Failed(f"{of.directory.name} exited with code {of.child.returncode}; its log ends with:\n{of.tail()}")
        if time.monotonic() > end:
            log = f"; the log of {of.directory.name} ends with:\n{of.tail()}" if of is not None else ""
            raise Failed(f"timed out after {seconds:.0f} s waiting for {what}{log}")
        time.sleep(0.1)


class Plant:
    """A context manager that owns the processes and their temporary directory."""

    def __init__(self, program: Path, fields: tuple[str, ...], keep: bool) -> None:
        self.program, self.fields, self.keep = program, fields, keep
        self.directory = Path(tempfile.mkdtemp(prefix="tidegate-anomaly-"))
        self.processes: list[Process] = []
        self.gateways: dict[str, Process] = {}
        self.lake = self.directory / "lake"
        self.key = self.directory / "anna.key"

    def __enter__(self) -> "Plant":
        try:
            self._start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()

    def _start(self) -> None:
        broker, admin, bookie, cloud, *edges = free_ports(4 + len(GATEWAYS))
        self._broker("start", "--port", str(broker), "--web-port", str(admin), "--bookie-port", str(bookie))
        artifact = self._signing("anna")
        self._signing("controller")
        (self.directory / "join.secret").write_bytes(os.urandom(32))
        (self.directory / "bundle.json").touch()
        service = f"pulsar://127.0.0.1:{broker}"
        config = cloud_config(service, admin, self.directory)
        provision = self.directory / "provision.toml"
        provision.write_text(config)
        self.tidegate("broker", "provision", "--config", str(provision))
        signing = ("--artifact-key", artifact, "--address", f"127.0.0.1:{cloud}", "--yes")
        self.tidegate("keys", "bundle", "--config", str(provision), *signing)
        self.cloud = self._process("cloud", "cloud", config, cloud)
        # Every command that changes something in the cloud needs this token, including those in train.py.
        os.environ["TIDEGATE_CLOUD_TOKEN_FILE"] = str(self.directory / "cloud-data" / "local.token")
        self.cloud.wait_ready()
        created = self.tidegate("gateways", "token", "create", "--group", GROUP, "--cloud", self.cloud.url)
        for name, port in zip(GATEWAYS, edges, strict=True):
            config = edge_config(name, self.directory / name / "data", self.fields)
            self.gateways[name] = self._process("edge", name, config, port, created.split()[0])
        for process in self.processes:
            process.wait_ready()
        wait("the gateways to come online", READY_SECONDS, lambda: self.present() == len(GATEWAYS), self.cloud)

    def _process(self, mode: str, name: str, config: str, port: int, join_token: str = "") -> Process:
        process = Process(self.program, mode, self.directory / name, config, port, join_token)
        self.processes.append(process)
        return process

    def _broker(self, *arguments: str) -> None:
        command = ["bash", str(ROOT / "deploy/pulsar/pulsar.sh"), *arguments, "--name", "standalone"]
        log = self.directory / "pulsar.out"
        with log.open("ab") as out:
            done = subprocess.run(
                [*command, "--dir", str(self.directory / "pulsar")], stdout=out, stderr=out, check=False
            )
        if done.returncode != 0:
            said = log.read_text(errors="replace")[-3000:]
            raise Failed(f"pulsar.sh {arguments[0]} exited with code {done.returncode}:\n{said}")

    def _signing(self, name: str) -> str:
        out = self.tidegate("keys", "signing", str(self.directory / f"{name}.key"))
        found = [word.strip("\"',.") for word in out.split() if "tidegate-pub-ed25519:" in word]
        return found[0]

    def tidegate(self, *arguments: str, code: int = 0) -> str:
        """Runs a tidegate command and returns its output."""
        done = subprocess.run([self.program, *arguments], capture_output=True, text=True, check=False)
        if done.returncode != code:
            said = f"{done.stdout}{done.stderr}".strip()
            raise Failed(f"tidegate {' '.join(arguments)} exited with code {done.returncode}:\n{said}")
        return done.stdout + done.stderr

    def present(self) -> int:
        """Returns the number of online gateways, or 0 while the cloud is still reading earlier reports."""
        gateways = get(f"{self.cloud.url}/v1/gateways") or {}
        return sum(bool(gateway.get("present")) for gateway in gateways.get("items", []))

    def metric(self, gateway: str, name: str, **labels: str) -> float:
        """Sums a gateway's metric over all series that have these labels."""
        text = get(f"{self.gateways[gateway].url}/metrics") or ""
        wanted = [f'{key}="{value}"' for key, value in labels.items()]
        lines = [line for line in str(text).splitlines() if line.partition("{")[0].partition(" ")[0] == name]
        return sum(float(line.rsplit(" ", 1)[1]) for line in lines if all(label in line for label in wanted))

    def wait_stored(self, lane: str, events: int) -> None:
        """Waits until the cloud has stored this many events of the lane in Parquet files."""

        def stored() -> bool:
            audit = get(f"{self.cloud.url}/v1/audit") or {}
            streams = [stream for stream in audit.get("streams", []) if stream.get("lane") == lane]
            whole = sum(stream["delivered"] for stream in streams) >= events
            return whole and not any(self.lake.glob("*/*.ndjson.zst*"))

        wait(f"{events} events of {lane} in the cloud's files", 120, stored, self.cloud)

    def stop(self) -> None:
        """Stops whatever was started, and removes the directory unless --keep was given."""
        before = [signal.signal(number, signal.SIG_IGN) for number in (signal.SIGINT, signal.SIGTERM)]
        for process in reversed(self.processes):
            process.stop()
        if (self.directory / "pulsar").exists():
            try:
                self._broker("kill")
            except Failed as error:
                print(f"anomaly: {error}")
        if self.keep:
            print(f"anomaly: files kept in {self.directory}")
        else:
            shutil.rmtree(self.directory, ignore_errors=True)
        for number, handler in zip((signal.SIGINT, signal.SIGTERM), before, strict=True):
            signal.signal(number, handler)


def cloud_config(service: str, admin: int, directory: Path) -> str:
    """Returns cloud.toml. A log is closed every second, because training reads only Parquet files."""
    names = ("lake", "cloud-data", "controller.key", "bundle.json", "join.secret")
    quoted = {name: json.dumps(str(directory / name)) for name in names}
    return f"""[pulsar]
service = "{service}"
admin = "http://127.0.0.1:{admin}"

[[lane]]
name = "alarms"
partitions = 1
[[lane]]
name = "telemetry"
partitions = 4

[[sink]]
kind = "files"
dir = {quoted["lake"]}
rotate_after = "1s"

[control]
controller_key = {quoted["controller.key"]}

[join]
bundle_file = {quoted["bundle.json"]}
secret_file = {quoted["join.secret"]}

[cloud]
data_dir = {quoted["cloud-data"]}
"""


def edge_config(name: str, data: Path, fields: tuple[str, ...]) -> str:
    """Returns edge.toml. latency_max is high because an event waits until its whole batch is scored."""
    pointers = json.dumps([f"/{field}" for field in fields])
    return f"""[gateway]
id = "{name}"
data_dir = {json.dumps(str(data))}

[mqtt]
listen = "off"

[[inference]]
model = "{MODEL}"
types = ["machine.telemetry"]
fields = {pointers}
output = "score"
alarm_above = {ALARM_ABOVE}
alarm_type = "machine.alarm"
latency_max = "10s"

[[lane]]
name = "alarms"
types = ["*.alarm"]
[[lane]]
name = "telemetry"
"""


def program() -> Path:
    """Returns the binary that run.sh built or was given."""
    return Path(os.environ["TIDEGATE_BIN"]).resolve()
