"""Follows docs/tutorials/models.md on the plant of models.rs, and compares the output with what the page shows.

The readings are a minute apart, but they are yesterday's, so that they can come faster. Only the long tier stores a
whole month. Two waiting times differ from the defaults: `latency_max`, and the `for` that ends an alert.
"""

import http.server
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
EXAMPLE = REPOSITORY / "examples/anomaly"
PACKAGES = REPOSITORY / ".work/anomaly"
PAGE = (REPOSITORY / "docs/tutorials/models.md").read_text()
HEALTHY_DAYS = 29 if os.environ.get("TIDEGATE_TEST_SIZE") == "long" else 4
PATIENCE_SECONDS = 120
READING_PAUSE_SECONDS = 0.5  # yesterday's readings then last as long as a test may
STATE_MINUTES = 40  # more than two of the model's windows
NOT_BETTER, UNUSABLE_DATA = 3, 4
TIME = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d"

# A busy machine can take longer for a score than the default allows.
WRAPPER = """#!/bin/sh
[ "$1 $2" != "config set" ] || set -- "$@" inference.pump.latency_max=10s
exec {program} "$@"
"""

sys.path.insert(0, str(EXAMPLE))
import pump as simulation  # noqa: E402


class Pump:
    def __init__(self, gateway):
        self.gateway = gateway
        self.start = int(time.time()) - 24 * 3600
        # "1d" moves while the test runs. This gap keeps the later readings out of the healthy time.
        self.minute = 60
        self.count = HEALTHY_DAYS * simulation.MINUTES_A_DAY
        simulation.post_days(gateway, HEALTHY_DAYS, self.start)

    def run(self, state, minutes):
        for minute in range(self.minute, self.minute + minutes):
            simulation.post(self.gateway, [{"time": self.start + 60 * minute, **simulation.reading(minute, state)}])
        self.minute += minutes
        self.count += minutes

    def run_during(self, command, **options):
        with ThreadPoolExecutor() as pool:
            output = pool.submit(run, command, **options)
            while wait([output], READING_PAUSE_SECONDS).not_done:
                self.run("healthy", 1)
        return output.result()

    def wait_stored(self):
        """Waits for the last reading, and returns the events of the last two states."""
        last = self.start + 60 * (self.minute - 1) if self.minute > 60 else self.start - 60
        since = time.strftime("%FT%TZ", time.gmtime(last))
        wait_for(lambda: "flow" in run(f"tidegate export --from {since}", code=None))


class Phone(http.server.BaseHTTPRequestHandler):
    lines = []

    def do_POST(self):
        self.lines.extend(self.rfile.read(int(self.headers["content-length"])).decode().splitlines())
        self.send_response(200)
        self.end_headers()

    @classmethod
    def start(cls):
        server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), cls)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return f"http://127.0.0.1:{server.server_port}"

    @classmethod
    def shown(cls, kind):
        """Returns the messages of this kind about the pump. One that was sent again counts once."""
        return list(dict.fromkeys(line for line in cls.lines if line.startswith(f"{kind} pump:")))


def section(heading):
    return next(text for text in PAGE.split("\n## ") if text.startswith(heading))


def blocks(heading, language):
    return re.findall(rf"^```{language}\n(.*?)\n```", section(heading), re.DOTALL | re.MULTILINE)


def command_of(heading):
    [command] = "\n".join(blocks(heading, "sh")).splitlines()
    return command


def run(command, answer="", code=0):
    """Returns all that the command printed. `code` is its exit code, or None for any."""
    done = subprocess.run(command, shell=True, input=answer, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    print(f"$ {command}\n{done.stdout}", flush=True)
    assert code in (None, done.returncode), f"the exit code is {done.returncode}"
    return done.stdout


def assert_shows(output, *samples):
    """Asserts that the samples' lines come in order. `…` stands for any text, and times and fractions may differ."""

    def plain(text):
        return re.sub(rf"{TIME}|\d+\.\d+", "N", text)

    assert samples, "the page shows no output: is it written otherwise now?"
    rest = plain(output)
    for piece in re.split("[…\n]", plain("\n".join(samples))):
        assert piece in rest, f"{piece!r} is missing or out of order in:\n{output}"
        rest = rest[rest.index(piece) + len(piece) :]


def wait_for(look):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (seen := look()):
        assert time.monotonic() < deadline, f"waited in vain; the phone shows {Phone.lines}"
        time.sleep(1)
    return seen


def set_up_laptop(program, server_directory, login):
    assert PACKAGES.exists(), f"{PACKAGES} is missing; scripts/test.sh --full NAME installs it"
    home = Path.cwd()
    Path("anomaly").symlink_to(EXAMPLE)
    shutil.move(Path(server_directory, "offline-keys"), home)
    Path("bin").mkdir()
    Path("bin/tidegate").write_text(WRAPPER.format(program=shlex.quote(program)))
    Path("bin/tidegate").chmod(0o755)
    os.environ["PATH"] = f"{home}/bin:{PACKAGES}/bin:{os.environ['PATH']}"
    os.environ.update(XDG_CONFIG_HOME=str(home), TZ="UTC", PYTHONDONTWRITEBYTECODE="1", OMP_NUM_THREADS="1")
    run(f"tidegate operators login {login}")


def bad_inputs_change_nothing():
    def state():
        listed = [run(f"tidegate {line}") for line in ("model list", "rollout list")]
        rules = [it["rule"] for it in json.loads(run("tidegate alerts rules --json"))["items"]]
        return listed, rules, Path("pump.json").exists()

    before = state()
    rows = re.findall(r"\| `(.+)` \| `(.+)` \|", section("If the script refuses"))
    assert len(rows) == 3
    for options, message in rows:
        assert_shows(run(f"{command_of('2.')} {options}", answer="y\n", code=UNUSABLE_DATA), message)
    assert state() == before


def raise_alert(pump, state):
    """Returns the notification, which must be about these readings."""
    count = len(Phone.shown("WARNING"))
    pump.run(state, STATE_MINUTES)
    [message] = wait_for(lambda: Phone.shown("WARNING")[count:])
    print(message)
    return message


def end_alert(pump):
    def has_ended():
        pump.run("healthy", 1)
        return len(Phone.shown("RESOLVED")) == len(Phone.shown("WARNING"))

    pump.run("healthy", STATE_MINUTES)
    wait_for(has_ended)
    pump.wait_stored()


def mark(heading, message):
    return run(re.sub(TIME, re.search(TIME, message)[0], command_of(heading)))


def follow_tutorial(pump):
    pump.wait_stored()
    bad_inputs_change_nothing()

    run(command_of("1.").replace("https://ntfy.example", Phone.start()))
    assert_shows(pump.run_during(command_of("2."), answer="y\n"), *blocks("2.", "text"))
    assert Path("pump.png").read_bytes().startswith(b"\x89PNG")
    message = raise_alert(pump, "worn")
    assert_shows(message, *blocks("3.", "text"))

    run("tidegate alerts set pump --for 1s --yes")
    end_alert(pump)
    mark("3.", message)
    message = raise_alert(pump, "rinsing")
    end_alert(pump)
    assert_shows(mark("4.", message), *blocks("4.", "text"))

    nightly = command_of("5.")
    assert blocks("5.", "crontab")[0].endswith(nightly)
    improved, unchanged = blocks("5.", "text")
    assert_shows(pump.run_during(nightly), improved)
    assert_shows(run(nightly, code=NOT_BETTER), unchanged)

    pump.run("rinsing", STATE_MINUTES)
    pump.run("healthy", STATE_MINUTES)
    raise_alert(pump, "worn")
    assert len(Phone.shown("WARNING")) == 3, Phone.lines


if __name__ == "__main__":
    program, server_directory, login, gateway = sys.argv[1:]
    with tempfile.TemporaryDirectory() as laptop:
        os.chdir(laptop)
        set_up_laptop(program, server_directory, login)
        follow_tutorial(Pump(gateway))
