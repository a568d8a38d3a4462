#!/usr/bin/env python3
"""Simulates a factory with weather, seasons, machine wear, gradual faults and repair reports.

  simulate.py --url http://127.0.0.1:8800 --machines 24 --days 7      posts to a gateway as fast as it answers

Each machine sends a `machine.telemetry` event every ten minutes. Telemetry has no labels. When a fault ends, a
`machine.report` event gives the machine, the fault and its time span. Only training and evaluation read these
reports; gateways score only telemetry.

As in a real factory, no model can be perfect. A machine's temperature depends on its hall, load and thermal inertia.
Vibration and temperature rise with the hours since the last service, faster on some machines. Each sensor has a
constant offset. A knock can look like a broken bearing for one reading. Every fault starts below the noise level,
and weak faults stay close to it.
"""

import argparse
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import gateway
from worth import Each

Event = dict[str, Any]

FIELDS = ("load", "hall", "hours", "temperature", "vibration", "current")
FAULTS = ("bearing", "cooling", "jam")
STEP = timedelta(minutes=10)
STEPS_A_DAY = 144
FAULT_STEPS = (18, 72)  # 3 to 12 hours
FAULT_RISE = 0.25  # fraction of a fault's duration until it reaches full strength
FAULT_STRENGTH = (0.7, 2.2)
SERVICE_HOURS = (500, 900)
KNOCKS = 0.01  # fraction of readings


@dataclass(frozen=True)
class Stretch:
    """A phase: which machines run, and when. A machine's traits depend only on the seed and its name."""

    name: str
    prefix: str
    machines: int
    begin: datetime
    days: int
    fault_every_days: float
    bench: bool = False  # new machines on a test bench: full load range, constant hall temperature


def stretches(quick: bool = False) -> dict[str, Stretch]:
    """Returns the phases: three machines on a test bench in January, the fleet in March, other machines in April."""
    day = lambda month, day: datetime(2026, month, day, tzinfo=UTC)  # noqa: E731
    machines, less = (6, 3) if quick else (24, 1)
    return {
        "bench": Stretch("bench", "bench-", 3, day(1, 12), 10, 1, bench=True),
        "fleet": Stretch("fleet", "press-", machines, day(3, 2), 28 // less, 5),
        "trial": Stretch("trial", "press-", machines, day(3, 30), 14, 5),
        "heldout": Stretch("heldout", "new-", machines, day(4, 13), 14 // less, 5),
        "after": Stretch("after", "new-", machines, day(4, 27), 3, 5),
    }


def hall_temperature(seed: int, hall: int, time: datetime, bench: bool) -> float:
    """Returns the temperature in °C, from the season, the weather, the time of day and the hall's offset."""
    weather = random.Random(f"{seed} {hall} {time.date()}").gauss(0, 1)
    if bench:
        return 17 + 0.5 * weather
    year_day = time.timetuple().tm_yday + time.hour / 24
    season = -math.cos(2 * math.pi * (year_day - 20) / 365)
    afternoon = math.cos(2 * math.pi * (time.hour + time.minute / 60 - 15) / 24)
    return 20 + 7 * season + 2.5 * afternoon + 1.5 * weather + (hall - 1)


class Machine:
    """One machine, with its traits, state and current fault."""

    def __init__(self, seed: int, stretch: Stretch, number: int) -> None:
        self.name, self.stretch, self.seed = f"{stretch.prefix}{number:02}", stretch, seed
        traits = random.Random(f"{seed} {self.name}")
        self.hall = number % 3
        self.off = {
            "temperature": traits.gauss(0, 1),
            "vibration": traits.gauss(0, 0.08),
            "current": traits.gauss(0, 0.2),
        }
        self.gain, self.wearing = traits.gauss(1, 0.04), max(0.2, traits.gauss(1, 0.25))
        self.nights = traits.random() < 0.4
        self.random = random.Random(f"{seed} {self.name} {stretch.name}")
        self.service = self.random.uniform(*SERVICE_HOURS)
        self.hours = 0.0 if stretch.bench else self.random.uniform(0, self.service)
        self.load, self.heat = 0.4, 12.0
        self.fault: str | None = None
        self.age, self.lasts, self.strength, self.since = 0, 1, 0.0, stretch.begin

    def step(self, time: datetime) -> dict[str, float]:
        """Advances one step and returns the measurements."""
        chance = self.random
        self._run(time)
        hall = hall_temperature(self.seed, self.hall, time, self.stretch.bench)
        wear = self.wearing * self.hours / 600
        bearing, cooling, jam = (self._amount(fault) for fault in FAULTS)
        knock = chance.uniform(0.3, 1.2) if chance.random() < KNOCKS else 0.0
        temperature = hall + 14 + self.heat + 3 * wear + 2.5 * bearing + 8 * cooling * (0.3 + self.load)
        vibration = 0.8 + 1.1 * self.load + 0.8 * wear + 0.8 * bearing + 0.25 * jam + knock
        current = 3 + 12 * self.load * self.gain + 0.05 * (20 - hall) + 2.2 * jam
        measured = {
            "load": self.load,
            "hall": hall + chance.gauss(0, 0.3),
            "hours": self.hours,
            "temperature": temperature + self.off["temperature"] + chance.gauss(0, 0.6),
            "vibration": vibration + self.off["vibration"] + chance.gauss(0, 0.07),
            "current": current + self.off["current"] + chance.gauss(0, 0.25),
        }
        return {name: round(value, 3) for name, value in measured.items()}

    def _run(self, time: datetime) -> None:
        """Updates the load (by shift), the heat (which lags the load) and the hours since the last service."""
        shift = self.nights or (time.weekday() < 5 and 6 <= time.hour < 22)
        wanted = 0.65 if shift else 0.12
        if self.stretch.bench:  # the bench drives machines through all loads
            wanted = 0.5 + 0.45 * math.sin(time.timestamp() / 9000 + self.hall)
        self.load = min(1.0, max(0.0, self.load + 0.25 * (wanted - self.load) + self.random.gauss(0, 0.07)))
        self.heat += 0.6 * (26 * self.load - self.heat)
        self.hours += STEP.total_seconds() / 3600
        if self.hours > self.service:
            self.hours = 0.0

    def _amount(self, fault: str) -> float:
        """Returns the current strength of this fault."""
        if self.fault != fault:
            return 0.0
        return self.strength * min(1.0, (self.age + 1) / (FAULT_RISE * self.lasts))

    def break_or_mend(self, time: datetime) -> Event | None:
        """Starts, continues or ends a fault. Returns a report when one ends."""
        if self.fault is None:
            if self.random.random() < 1 / (STEPS_A_DAY * self.stretch.fault_every_days):
                self.fault, self.since, self.age = self.random.choice(FAULTS), time, 0
                self.lasts, self.strength = self.random.randint(*FAULT_STEPS), self.random.uniform(*FAULT_STRENGTH)
            return None
        self.age += 1
        return self.mended(time) if self.age >= self.lasts else None

    def mended(self, time: datetime) -> Event:
        """Ends the current fault and returns its report."""
        report = {"from": stamp(self.since), "to": stamp(time), "fault": self.fault}
        self.fault = None
        return {"type": "machine.report", "subject": self.name, "time": stamp(time), "data": report}


def stamp(time: datetime) -> str:
    """Formats an event time."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ")


def events(seed: int, stretch: Stretch) -> Iterator[Event]:
    """Yields the events of a phase in time order, then reports the faults that are still open."""
    machines = [Machine(seed, stretch, number) for number in range(stretch.machines)]
    for step in range(stretch.days * STEPS_A_DAY):
        time = stretch.begin + step * STEP
        for machine in machines:
            report = machine.break_or_mend(time)
            if report:
                yield named(report, seed, stretch)
            data = machine.step(time)
            yield named(
                {"type": "machine.telemetry", "subject": machine.name, "time": stamp(time), "data": data}, seed, stretch
            )
    end = stretch.begin + stretch.days * timedelta(days=1)
    for machine in machines:
        if machine.fault:
            yield named(machine.mended(end), seed, stretch)


def named(event: Event, seed: int, stretch: Stretch) -> Event:
    """Adds the CloudEvents attributes. The same event always gets the same ID."""
    kind = event["type"].partition(".")[2]
    event["id"] = f"{stretch.name}-{seed}-{kind}-{event['time']}"
    return {"specversion": "1.0", "source": f"urn:machine:{event['subject']}"} | event


class Factory:
    """The data source for the simulated factory."""

    fields = FIELDS
    unit = "machine"
    each: Each = "reading"  # the unit of recall
    trial = "trial"  # the phase that is sent during rollouts
    # The limits are well beyond what a good version produces. Each gateway has few machines and faults last for hours,
    # so with fewer events, two broken machines could trip a gate.
    gates = {
        "shadow": ("--gate-events", "1000", "--gate-disagreement", "20%"),
        "active": ("--gate-events", "1000", "--gate-alarms", "40%", "--gate-errors", "1%"),
    }

    def __init__(self, seed: int, quick: bool) -> None:
        self.seed, self.stretches = seed, stretches(quick)
        self.judged = not quick  # a small factory only shows that the loop runs

    def events(self, name: str) -> Iterator[Event]:
        """Yields the events of a phase."""
        return events(self.seed, self.stretches[name])

    def tell(self, name: str) -> str:
        """Describes a phase for the progress output."""
        stretch = self.stretches[name]
        when = f"{stretch.machines} machines, {stretch.days} days from {stretch.begin:%d %B}"
        return {
            "bench": f"commissioning: {when}, new, on a test bench, with induced faults",
            "fleet": f"production: {when}; version 1 scores",
            "heldout": f"held out: {when}, none of them seen in training; both versions score",
            "after": f"production with version 2 active: {when}",
        }[name]


def main() -> None:
    """Parses the options and posts the events."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", required=True, help="the gateway to post to")
    parser.add_argument("--machines", type=int, default=24)
    parser.add_argument("--days", type=int, default=7)
    parser.add_argument("--prefix", default="press-", help="prefix of the machine names (default: press-)")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    begin = datetime(2026, 3, 2, tzinfo=UTC)
    stretch = Stretch("fleet", options.prefix, options.machines, begin, options.days, 5)
    print(f"{gateway.post_all(options.url, events(options.seed, stretch))} events accepted")


if __name__ == "__main__":
    main()
