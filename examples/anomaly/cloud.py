"""Calls `tidegate`, and reads its exports."""

import json
import math
import re
import shlex
import subprocess
import tempfile
from array import array
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import arro3.core
import arro3.io
import numpy as np

DONE, ERROR, NOT_BETTER, UNUSABLE_DATA, STOPPED, BUSY = 0, 1, 3, 4, 5, 75
UNREACHABLE = 75  # exit code of `tidegate`
MODEL_SERIES = ("score.", "shadow-score.", "alarm.")  # prefixes of the series that models write


class Stop(Exception):
    """Ends the run. The arguments are the exit code and the message."""


@dataclass
class Export:
    """Rows of `tidegate export --inputs`, sorted by device, gateway and time."""

    inputs: np.ndarray
    device: np.ndarray
    gateway: np.ndarray
    seconds: np.ndarray
    fault: np.ndarray  # the number of the row's labeled fault, or 0
    model: np.ndarray  # the version that scored the row on the gateway
    score: np.ndarray

    def __getitem__(self, chosen):
        return Export(*(column[chosen] for column in vars(self).values()))

    def intervals(self):
        """Returns the seconds between each device's events."""
        is_same = (self.device[1:] == self.device[:-1]) & (self.gateway[1:] == self.gateway[:-1])
        return np.diff(self.seconds)[is_same]


def tidegate(*arguments, check=True, stderr=None):
    command = ["tidegate", *map(str, arguments)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, text=True)
    if check and done.returncode != 0:
        raise Stop(ERROR, f"{done.stderr or ''}{shlex.join(command)} exited with code {done.returncode}")
    return done


def follow(*arguments):
    """Prints a command's progress, and returns its exit code."""
    command = ["tidegate", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        try:
            for line in process.stdout:
                # The command says that its rollout outlasts Ctrl-C, but this script then aborts it.
                if "Ctrl-C" not in line:
                    print(f"  {line}", end="")
        except KeyboardInterrupt:
            process.terminate()
            raise
    return process.returncode


def ask(*arguments):
    """Returns the JSON objects that a command prints, one per line."""
    return [json.loads(line) for line in tidegate(*arguments, "--json", stderr=subprocess.PIPE).stdout.splitlines()]


def option(name, value):
    return [name, value] if value else []


def matches(pattern, name):
    return re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), name) is not None


def gateways(group=None):
    return [it for it in ask("gateways", "list", *option("--group", group)) if it["standing"] == "joined"]


@contextmanager
def exported(extension, *selection):
    """Exports to a temporary file, and yields its path."""
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory, f"export.{extension}")
        done = tidegate("export", "--out", out, *selection, check=False, stderr=subprocess.PIPE)
        if done.returncode != 0:
            code = ERROR if done.returncode == UNREACHABLE or out.exists() else UNUSABLE_DATA
            raise Stop(code, "\n".join(line for line in done.stderr.splitlines() if not line.startswith(str(out))))
        yield out


def export_numbers(gateway_ids, *selection):
    """Returns the values of each series, in one array per device of these gateways."""
    values = defaultdict(lambda: array("d"))
    with exported("parquet", *selection) as file:
        for batch in arro3.io.read_parquet(file):
            columns = (batch[name].to_pylist() for name in ("gateway", "device", "series", "value", "summary_s"))
            for gateway, device, series, value, summary_seconds in zip(*columns):
                is_input = value is not None and not summary_seconds and not series.startswith(MODEL_SERIES)
                if is_input and gateway in gateway_ids:
                    values[series, (gateway, device)].append(value)
    names = {series for series, _ in values}
    devices = sorted({device for _, device in values})
    return {series: [np.array(values[series, device]) for device in devices] for series in names}


def export_inputs(inputs, *selection):
    """Returns the rows that a gateway would pass to a model with these inputs, such as {"columns": ["current"]}."""
    with tempfile.TemporaryDirectory() as directory:
        inputs_file = Path(directory, "inputs.json")
        inputs_file.write_text(json.dumps(inputs))
        with exported("parquet", "--inputs", inputs_file, *selection) as file:
            table = arro3.io.read_parquet(file).read_all()

    def column(name_or_number, kind):
        return np.array(table[name_or_number].to_pylist(), kind)

    # The inputs follow time, gateway and device.
    values = np.column_stack([column(3 + number, np.float32) for number in range(len(inputs["columns"]))])
    values[np.isnan(values)] = float(inputs.get("missing", math.nan))
    rows = Export(
        inputs=values,
        device=column("device", object),
        gateway=column("gateway", object),
        seconds=table["time"].cast(arro3.core.DataType.int64()).to_numpy() / 1e6,
        fault=column("label", int) if "--labels" in selection else np.zeros(len(values), int),
        model=column("model", object),
        score=column("score", float),
    )
    rows = rows[np.lexsort((rows.seconds, rows.gateway, rows.device))]
    is_faulty = rows.fault == 1
    continues_fault = np.append(False, is_faulty[:-1] & (rows.device[:-1] == rows.device[1:]))
    rows.fault = np.cumsum(is_faulty & ~continues_fault) * is_faulty
    return rows if "missing" in inputs else rows[~np.isnan(rows.inputs).any(axis=1)]


def export_alerts(name):
    """Returns the episodes that this model's alarms have begun, oldest first."""
    episodes = defaultdict(dict)
    try:
        with exported("ndjson", "--type", "tidegate.episode") as file, file.open() as lines:
            for event in map(json.loads, lines):
                if event["data"].get("series") == f"alarm.{name}":
                    episodes[event["data"]["id"]] |= event["data"] | {"gateway": event["gateway"]}
    except Stop as stop:
        if stop.args[0] != UNUSABLE_DATA:
            raise
    return sorted(episodes.values(), key=lambda episode: episode["since"])
