"""Runs the whole loop: send telemetry, train, publish, run as shadow, activate, and compare the two models.

run.sh installs the dependencies and calls this script. See run.sh --help for options and README.md for details.
"""

import argparse
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, islice
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

import numpy as np
import onnxruntime

import lake
import report
from gateway import Refused, Sender, batches
from plant import ALARM_ABOVE, GATEWAYS, GROUP, MODEL, Failed, Plant, program, wait
from series import Series
from simulate import Factory

HERE = Path(__file__).resolve().parent
FETCH_SECONDS = 60
WAVES, SOAK, ROLLOUT_TIME = "33%,100%", "1s", "5min"  # one of three gateways, then all
TRIAL_EVENTS, TRIAL_SECONDS = 20, 0.2  # per gateway during a rollout, because gates need scored events
SCORE_TOLERANCE = 1e-4  # between the gateway's arithmetic and onnxruntime's

Event = dict[str, Any]
Source = Factory | Series


def say(text: str) -> None:
    """Prints a progress line."""
    print(f"anomaly {time.strftime('%H:%M:%S')}  {text}", flush=True)


def gateway_of(event: Event) -> int:
    """Returns the index of the gateway that the event's machine is connected to."""
    digits = "".join(c for c in event["subject"] if c.isdigit())
    return int(digits or 0) % len(GATEWAYS)


class Trial:
    """A context manager that keeps sending telemetry from a thread during a rollout."""

    def __init__(self, senders: list[Sender], events: Iterator[Event]) -> None:
        self.senders, self.events, self.sent = senders, events, 0
        self.over, self.error = threading.Event(), ""
        self.thread = threading.Thread(target=self._run)

    def __enter__(self) -> "Trial":
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.over.set()
        self.thread.join()
        if self.error:
            raise Failed(self.error)

    def _run(self) -> None:
        while not self.over.wait(TRIAL_SECONDS):
            mine: list[list[Event]] = [[] for _ in self.senders]
            for event in islice(self.events, TRIAL_EVENTS * len(mine)):
                mine[gateway_of(event)].append(event)
            try:
                self.sent += sum(sender.post(batch) for sender, batch in zip(self.senders, mine, strict=True) if batch)
            except Refused as error:
                self.error = str(error)
                return


def endless(source: Source) -> Iterator[Event]:
    """Repeats the telemetry for rollouts forever, with new IDs each time."""
    for again in count():
        for event in source.events(source.trial):
            if event["type"] == lake.TELEMETRY:
                yield event | {"id": f"trial-{again}-{event['id']}"}


class Loop:
    """The steps of the example, in order."""

    def __init__(self, plant: Plant, source: Source, options: argparse.Namespace) -> None:
        self.plant, self.source, self.options = plant, source, options
        self.sent, self.trial = 0, endless(source)
        self.senders = [Sender(process.url) for process in plant.gateways.values()]

    def send(self, stretch: str) -> None:
        """Sends one phase through all gateways at once and waits until the cloud has stored it."""
        say(self.source.tell(stretch))
        begun = time.monotonic()
        mine: list[list[Event]] = [[] for _ in self.senders]
        for event in self.source.events(stretch):
            mine[gateway_of(event)].append(event)
        with ThreadPoolExecutor(len(mine)) as pool:
            accepted = sum(pool.map(self._send, self.senders, mine))
        self.sent += accepted
        self.plant.wait_stored("telemetry", self.sent)
        seconds = time.monotonic() - begun
        say(f"  {accepted:,} events stored in {seconds:.0f} s ({accepted / seconds:,.0f} per second)")

    @staticmethod
    def _send(sender: Sender, events: list[Event]) -> int:
        return sum(sender.post(batch) for batch in batches(events))

    def train(self, version: int) -> None:
        """Trains a version on all stored events, then signs and publishes it."""
        say(f"training version {version} on the stored events, then signing and publishing it")
        arguments = [str(self.plant.lake / "telemetry"), "--out", str(self.model(version))]
        arguments += ["--fields", ",".join(self.source.fields)]
        arguments += ["--recall", str(self.options.recall), "--each", self.source.each]
        arguments += ["--publish", MODEL, "--sign", str(self.plant.key), "--version", str(version)]
        arguments += ["--parent", str(version - 1)] if version > 1 else []
        arguments += ["--cloud", self.plant.cloud.url, "--tidegate", str(self.plant.program)]
        if call("train.py", *arguments) != 0:
            raise Failed(f"training of version {version} failed, see above")

    def model(self, version: int) -> Path:
        """Returns the path of a version's ONNX file."""
        return self.plant.directory / f"v{version}.onnx"

    def roll_out(self, version: int, shadow: bool) -> None:
        """Rolls the version out to one gateway, then to all, and waits until each one scores with it."""
        role, begun = "shadow" if shadow else "active", time.monotonic()
        gates = self.source.gates[role] if version > 1 else ()  # version 1 has no baseline
        how = f"{'as shadow' if shadow else 'as active'}, {' '.join(gates) or 'without gates'}"
        say(f"rolling out version {version}, {how}")
        order = ["model", "rollout", MODEL, str(version), *(["--shadow"] if shadow else []), "--group", GROUP]
        order += ["--waves", WAVES, "--soak", SOAK, *gates, "--wait", "--timeout", ROLLOUT_TIME]
        # Only gates need this telemetry. It has no fault reports, so sending it before training would mislabel it.
        with Trial(self.senders, self.trial if gates else iter(())) as trial:
            self.plant.tidegate(*order, "--cloud", self.plant.cloud.url)
        self.sent += trial.sent
        for gateway, process in self.plant.gateways.items():
            scores = partial(self.scores_with, gateway, role, version)
            wait(f"version {version} on {gateway} ({role})", FETCH_SECONDS, scores, process)
        seconds = time.monotonic() - begun
        say(f"  done after {seconds:.1f} s and {trial.sent:,} more events; all gateways score with it")

    def scores_with(self, gateway: str, role: str, version: int) -> bool:
        """Returns whether the gateway has loaded the version."""
        return self.plant.metric(gateway, "tidegate_inference_model_version", role=role) == version

    def run(self) -> bool:
        """Runs every step and returns whether all checks passed."""
        self.send("bench")
        self.train(1)
        self.roll_out(1, shadow=False)
        self.send("fleet")
        self.train(2)
        self.roll_out(2, shadow=True)
        self.send("heldout")
        self.roll_out(2, shadow=False)
        if self.source.tell("after"):
            self.send("after")
        return self.compare()

    def compare(self) -> bool:
        """Compares the two versions by the scores that the gateways wrote."""
        self.plant.wait_stored("telemetry", self.sent)
        events = list(lake.stored(self.plant.lake / "telemetry"))
        fields = list(self.source.fields)
        held, after = (lake.readings(events, fields, begins) for begins in ("heldout-", "after-"))
        return report.judge(held, after, self.source, [*self.checks(events, held), self.alarms(events)])

    def alarms(self, events: list[Event]) -> report.Check:
        """Checks that each reading above the threshold raised an alarm."""
        scored = lake.readings(events, list(self.source.fields)).active.score
        above = int((scored > ALARM_ABOVE).sum())
        self.plant.wait_stored("alarms", above)
        alarms = sum(1 for _ in lake.stored(self.plant.lake / "alarms"))
        return f"{alarms:,} alarms are stored for {above:,} readings above the threshold", alarms == above

    def checks(self, events: list[Event], held: lake.Readings) -> list[report.Check]:
        """Runs the checks that must pass regardless of model quality."""
        different = sum(1 for _ in lake.once(events))
        both = (held.active.version == 1) & (held.shadow.version == 2)
        checks = [
            (f"{different:,} of {self.sent:,} events are stored, once each", different == len(events) == self.sent),
            (f"{both.sum():,} of {len(both):,} held-out readings have the scores of both versions", bool(both.all())),
        ]
        for version, scored in ((1, held.active), (2, held.shadow)):
            off = float(np.abs(self.offline(version, held.rows) - scored.score)[both].max(initial=0.0))
            said = f"gateway and onnxruntime scores of version {version} differ by at most {off:.1g}"
            checks.append((said, off <= SCORE_TOLERANCE))
        return checks

    def offline(self, version: int, rows: np.ndarray) -> np.ndarray:
        """Scores the rows with onnxruntime."""
        session = onnxruntime.InferenceSession(self.model(version).read_bytes(), providers=["CPUExecutionProvider"])
        return session.run(["score"], {session.get_inputs()[0].name: rows})[0][:, 0]


class Parser(argparse.ArgumentParser):
    """An argument parser that exits with 64 on usage errors, as Tidegate does."""

    def error(self, message: str) -> NoReturn:
        """Prints the message and exits."""
        self.exit(64, f"anomaly: {message} (run.sh --help)\n")


def parsed() -> argparse.Namespace:
    """Parses the options, which run.sh --help describes."""
    parser = Parser(prog="run.sh", add_help=False)
    parser.add_argument("--data", nargs="+", type=Path, metavar="FILE")
    parser.add_argument("--labels", type=Path, metavar="FILE")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--recall", type=float, default=0.8)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--keep", action="store_true")
    options = parser.parse_args()
    if options.seeds == 1:
        parser.error("--seeds must be at least 2, or 0 to skip the comparison")
    if options.labels and not options.data:
        parser.error("--labels requires --data")
    return options


def interrupted(number: int, _: FrameType | None) -> None:
    """Turns a signal into a clean shutdown."""
    raise KeyboardInterrupt(signal.Signals(number).name)


def call(script: str, *arguments: str) -> int:
    """Runs another script of the example. Ctrl-C reaches only this process, which then stops the child."""
    return subprocess.run(
        [sys.executable, str(HERE / script), *arguments], check=False, start_new_session=True
    ).returncode


def carried_out(source: Source, options: argparse.Namespace) -> bool:
    """Runs the loop with real processes."""
    say("starting a Pulsar broker, a cloud process and 3 gateways")
    with Plant(program(), source.fields, options.keep) as plant:
        return Loop(plant, source, options).run()


def swept(options: argparse.Namespace) -> bool:
    """Repeats the comparison for other seeds, without gateways, and prints a table."""
    say(f"repeating the comparison without gateways for {options.seeds} other factories")
    seeds = ["--first", str(options.seed + 1), "--seeds", str(options.seeds)]
    return call("sweep.py", *seeds, "--recall", str(options.recall)) == 0


def main() -> int:
    """Returns the exit code: 0 success, 1 failed check, 64 usage error, 70 could not run, 130 interrupted."""
    options = parsed()
    signal.signal(signal.SIGTERM, interrupted)
    try:
        source: Source = Series(options.data, options.labels) if options.data else Factory(options.seed, options.quick)
    except (ValueError, OSError) as error:
        print(f"anomaly: {error}", file=sys.stderr)
        return 64
    try:
        held = carried_out(source, options)
        if options.seeds and not options.quick and not options.data:
            held &= swept(options)
    except (Failed, Refused, ValueError, OSError) as error:
        print(f"anomaly: {error}", file=sys.stderr)
        return 70
    except KeyboardInterrupt:
        print("anomaly: interrupted; everything was stopped", file=sys.stderr)
        return 130
    return 0 if held else 1


if __name__ == "__main__":
    sys.exit(main())
