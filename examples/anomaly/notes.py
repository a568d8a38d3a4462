"""Keeps what the owner has said about a model in NAME.json: its devices, healthy time, false alerts and faults."""

import json
import math
import re
import time
from dataclasses import asdict, dataclass, field
from datetime import datetime
from pathlib import Path

import cloud
from cloud import ERROR, UNUSABLE_DATA, Stop

UNIT_SECONDS = {"s": 1, "min": 60, "h": 3600, "d": 86400}
ALERT_SLACK_SECONDS = 60  # people leave out the seconds
ALERTS_LISTED_MAX = 10


@dataclass
class Span:
    """A time of some devices, including both ends."""

    start: str
    end: str
    device: str = "*"
    gateway: str = "*"

    def __post_init__(self):
        if parse_time(self.start) > parse_time(self.end):
            raise ValueError(f"{self} ends before it starts; write the earlier time first")

    def __str__(self):
        return f"{self.start}..{self.end}" + ("" if self.device == "*" else f" of {self.device}")

    @classmethod
    def parse(cls, text):
        """Reads FROM..TO, or FROM alone for the time until now. A time that has not come yet is left out."""
        start, _, end = text.partition("..")
        if parse_time(start) > time.time():
            raise ValueError(f"{start} is in the future; this machine's time is {format_time(time.time())}")
        end_seconds = min(parse_time(end or "0s", is_end=True), time.time())
        return cls(format_time(parse_time(start)), format_time(math.ceil(end_seconds)))

    def end_with(self, rows):
        """Ends the span at its last row, so that a device whose clock is behind cannot add readings to it."""
        self.end = format_time(rows.seconds.max())

    def selection(self, lead_seconds=0):
        """Returns the options of `tidegate export` for this time."""
        start = format_time(parse_time(self.start) - lead_seconds)
        end = format_time(parse_time(self.end) + 1)
        return ["--from", start.replace(" ", "T"), "--to", end.replace(" ", "T")]

    def contains(self, rows):
        """Returns for each row of an export whether it lies in this span."""
        is_inside = (parse_time(self.start) <= rows.seconds) & (rows.seconds < parse_time(self.end) + 1)
        for pattern, names in (self.device, rows.device), (self.gateway, rows.gateway):
            for name in set(names[is_inside]):
                if not cloud.matches(pattern, name):
                    is_inside &= names != name
        return is_inside


@dataclass
class Notes:
    device: str = "*"
    group: str | None = None
    healthy: Span | None = None
    series: list[str] = field(default_factory=list)
    false_alerts: list[Span] = field(default_factory=list)
    faults: list[Span] = field(default_factory=list)

    @classmethod
    def load(cls, name):
        path = Path(f"{name}.json")
        if not path.exists():
            return cls()
        try:
            notes = cls(**json.loads(path.read_text()))
            notes.healthy = Span(**notes.healthy)
            notes.false_alerts = [Span(**span) for span in notes.false_alerts]
            notes.faults = [Span(**span) for span in notes.faults]
        except (TypeError, ValueError) as error:
            raise Stop(ERROR, f"cannot read {path}: {error}; correct it, or move it away and use --healthy") from None
        return notes

    def save(self, name):
        partial = Path(f"{name}.json.partial")
        partial.write_text(json.dumps(asdict(self), indent=2) + "\n")
        partial.replace(f"{name}.json")

    def add(self, span, is_fault):
        """Adds a span. It replaces an earlier one with the same start, so that the owner can correct it."""
        for spans in self.false_alerts, self.faults:
            spans[:] = [it for it in spans if asdict(it) | {"end": span.end} != asdict(span)]
        (self.faults if is_fault else self.false_alerts).append(span)


def parse_time(text, is_end=False):
    """Returns the Unix time. A time without a zone is this machine's, and a date as an end includes its day."""
    text = text.strip()
    if age := re.fullmatch(r"(\d{1,5})(s|min|h|d)", text):
        return time.time() - int(age[1]) * UNIT_SECONDS[age[2]]
    if is_end and re.fullmatch(r"\d{4}-\d\d-\d\d", text):
        text += " 23:59:59"
    # Notifications end their times with the name of the server's zone.
    plain = text.replace(" UTC", "Z").removesuffix(f" {time.tzname[0]}").removesuffix(f" {time.tzname[1]}")
    try:
        return datetime.fromisoformat(plain).timestamp()
    except ValueError:
        forms = '30d, 2026-12-22, "2026-12-22 08:00" or "2026-12-22 08:00+01:00"'
        raise ValueError(f'cannot read the time "{text}"; write it like {forms}') from None


def format_time(seconds):
    return datetime.fromtimestamp(seconds).astimezone().isoformat(" ", "seconds")


def find_span(name, text, device):
    """Returns the span FROM..TO, or that of the model's alert with this ID or at this time."""
    if ".." in text:
        span = Span.parse(text)
        span.device = device
        return span
    alerts = {it["id"]: span_of(it) for it in cloud.export_alerts(name) if cloud.matches(device, it["device"])}
    if text in alerts:
        return alerts[text]
    seconds = parse_time(text)
    for slack in 0, ALERT_SLACK_SECONDS:
        # Two rules on the same alarms give two alerts with one span.
        found = {
            (span.start, span.device, span.gateway): alert_id
            for alert_id, span in alerts.items()
            if parse_time(span.start) - slack <= seconds <= parse_time(span.end) + slack
        }.values()
        if len(found) == 1:
            return alerts[next(iter(found))]
    listed = "".join(f"\n  {alert_id}  {alerts[alert_id]}" for alert_id in list(found or alerts)[-ALERTS_LISTED_MAX:])
    remedy = f"name one by its ID, or write FROM..TO:{listed}" if listed else "write FROM..TO"
    raise Stop(UNUSABLE_DATA, f"{name} had {len(found)} alerts at {format_time(seconds)}; {remedy}")


def span_of(episode):
    """Returns the time from an alert's first alarm to its last one, or until now while it fires."""
    since = parse_time(episode["since"])
    until = max(since, parse_time(episode.get("until") or "0s"))
    return Span(format_time(since), format_time(until), episode["device"], episode["gateway"])
