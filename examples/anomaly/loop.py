#!/usr/bin/env python3
"""Trains a model on the stored events, and activates it if it is better than the active version. Run it from cron.

A third of the devices, chosen by a hash of the name, is never used for training. On these, the new model must raise
fewer false alarms at equal recall than the active version did on the gateways, and than random scores.

A pair of inputs over a range, such as mean(S,30..2000) and std(S,30..2000), is the baseline of the series S. The model
sees S and its other means and deviations only relative to it. That helps if devices have different normal levels.

Set alarm_above = 0.5 in [[inference]]: each model has its threshold built in. The script calls `tidegate` from
PATH, which finds the cloud as usual. Options after -- go to both rollouts, such as -- --soak 1h.

Exit codes: 0 activated; 1 error; 2 invalid command line; 3 the new model is not better; 4 too little data;
5 a rollout was stopped, and the shadow is removed; 75 another run or rollout is not finished.
"""

import argparse
import fcntl
import hashlib
import json
import math
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx.compose
import onnx.parser
import pyarrow.parquet
from skl2onnx import to_onnx
from sklearn.ensemble import HistGradientBoostingClassifier

ACTIVATED, ERROR, NOT_BETTER, TOO_LITTLE_DATA, STOPPED, BUSY = 0, 1, 3, 4, 5, 75
ALARM_ABOVE = 0.5
SPLIT = "sha256(device)[0] % 3 == 0"  # goes into the manifest; change it together with is_held_out
FAULTS_MIN = 5  # with fewer held-out faults, one of them decides the comparison
RECALL_SLACK = 0.15  # the built-in threshold is an estimate, so its recall may fall this far short
FOLDS = 4


class Stop(Exception):
    """Ends the run. The arguments are the exit code and the message."""


@dataclass
class Rows:
    """Rows of an export."""

    inputs: np.ndarray
    features: np.ndarray  # the inputs after Scaling
    device: np.ndarray
    fault: np.ndarray  # the number of the row's fault, or 0 for a healthy row
    model: np.ndarray  # the version that scored the row on the gateway
    score: np.ndarray

    def __getitem__(self, chosen):
        return Rows(*(column[chosen] for column in vars(self).values()))


class Scaling:
    """Computes features as (input - mean * is_centered) / (deviation * is_scaled + floor), in NumPy and in ONNX."""

    def __init__(self, inputs):
        columns, plan = json.loads(inputs.read_text())["columns"], []
        ranges = dict(re.findall(r"^std\((.+),(\d+\.\.\d+)\)$", "\n".join(columns), re.MULTILINE))
        for index, column in enumerate(columns):
            series = re.sub(r"^(?:mean|std)\((.+),[^,]+\)$", r"\1", column)
            baseline = [f"{function}({series},{ranges.get(series)})" for function in ("mean", "std")]
            if not set(baseline) <= set(columns):
                plan.append((index, index, index, 0, 0, 1))
            elif column not in baseline:
                plan.append((index, *map(columns.index, baseline), int(not column.startswith("std(")), 1, 1e-9))
        self.width = len(columns)
        self.input, self.mean, self.deviation = np.array(plan, np.int64).T[:3]
        self.is_centered, self.is_scaled, self.floor = np.array(plan, np.float32).T[3:]

    def apply(self, inputs):
        distances = inputs[:, self.input] - inputs[:, self.mean] * self.is_centered
        return distances / (inputs[:, self.deviation] * self.is_scaled + self.floor)

    def prepend_to(self, trees):
        graph = onnx.parser.parse_graph(f"""scaling (float[N, {self.width}] inputs) => (float[N, ?] features) {{
            values = Gather<axis = 1>(inputs, input)
            means = Gather<axis = 1>(inputs, mean)
            deviations = Gather<axis = 1>(inputs, deviation)
            centers = Mul(means, is_centered)
            distances = Sub(values, centers)
            scales = Mul(deviations, is_scaled)
            divisors = Add(scales, floor)
            features = Div(distances, divisors)
        }}""")
        arrays = {name: value for name, value in vars(self).items() if name != "width"}
        graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in arrays.items())
        merged = onnx.compose.merge_graphs(graph, trees.graph, [("features", "X")])
        opsets = [onnx.helper.make_opsetid("", 13), *(opset for opset in trees.opset_import if opset.domain)]
        return onnx.helper.make_model(merged, opset_imports=opsets, ir_version=trees.ir_version)


def tidegate(*arguments, check=True):
    command = ["tidegate", *map(str, arguments)]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    if check and done.returncode != 0:
        raise Stop(ERROR, f"{' '.join(command)} exited with code {done.returncode}")
    return done


def is_held_out(device):
    return hashlib.sha256(device.encode()).digest()[0] % 3 == 0


def export(inputs, labels, out, *selection):
    """Returns the rows that a gateway would pass to a model with these inputs."""
    tidegate("export", "--inputs", inputs, "--labels", labels, "--out", out, *selection)
    table = pyarrow.parquet.read_table(out).sort_by([("device", "ascending"), ("time", "ascending")])
    spec = json.loads(inputs.read_text())
    names = table.column_names[3 : 3 + len(spec["columns"])]
    values = np.column_stack([table[name].to_numpy() for name in names]).astype(np.float32)
    device, is_faulty = table["device"].to_numpy(), table["label"].to_numpy() == 1
    continues_fault = np.append(False, is_faulty[:-1] & (device[:-1] == device[1:]))
    fault = np.cumsum(is_faulty & ~continues_fault) * is_faulty
    values[np.isnan(values)] = float(spec.get("missing", "nan"))
    features = Scaling(inputs).apply(values)
    rows = Rows(values, features, device, fault, table["model"].to_numpy(), table["score"].to_numpy())
    return rows if "missing" in spec else rows[~np.isnan(values).any(axis=1)]


def scores_to_find(score, fault, each):
    """Returns the score of each faulty reading, or the highest score of each fault."""
    if each == "reading":
        return score[fault > 0]
    return np.array([score[fault == number].max() for number in np.unique(fault[fault > 0])])


def threshold_at(recall, score, fault, each):
    descending = np.sort(scores_to_find(score, fault, each))[::-1]
    return descending[math.ceil(recall * len(descending)) - 1]


def false_alarms_at(recall, score, fault, each):
    return int((score[fault == 0] >= threshold_at(recall, score, fault, each)).sum())


def fit(rows):
    trees = HistGradientBoostingClassifier(max_depth=3, max_features=0.3, early_stopping=False, random_state=0)
    return trees.fit(rows.features, (rows.fault > 0).astype(np.int64))


def train(rows, recall, each):
    """Returns a model whose score is above ALARM_ABOVE at about this recall, by cross-validation over devices."""
    faulty = set(rows.device[rows.fault > 0])
    if len(faulty) < 2:
        raise Stop(TOO_LITTLE_DATA, f"{len(faulty)} training devices had a fault, and 2 are needed; label more faults")
    devices = sorted(set(rows.device), key=lambda device: (device in faulty, device))
    fold_of = {device: number % FOLDS for number, device in enumerate(devices)}
    folds, log_odds = np.array([fold_of[device] for device in rows.device]), np.zeros(len(rows.device))
    for fold in set(fold_of.values()):
        log_odds[folds == fold] = fit(rows[folds != fold]).decision_function(rows.features[folds == fold])
    model = fit(rows)
    # scikit-learn 1.7 has no public way to shift the scores. The self-test fails if the ONNX file lacks the shift.
    model._baseline_prediction -= threshold_at(recall, log_odds, rows.fault, each)
    return model


def compare(model, held_out, active, options):
    """Returns the metrics for the manifest, or stops the run if the model is not better."""
    rows = held_out[held_out.model == f"{options.name}@{active}"] if active else held_out
    # The rows are sorted by device and time.
    first, end = (np.searchsorted(rows.device, rows.device, side) for side in ("left", "right"))
    rows = rows[end - np.arange(len(end)) <= options.newest * (end - first)]
    faults = len(np.unique(rows.fault[rows.fault > 0]))
    if faults < FAULTS_MIN:
        scored = f" that version {active} scored" if active else ""
        raise Stop(TOO_LITTLE_DATA, f"held-out devices had {faults} faults{scored}, and {FAULTS_MIN} are needed")

    def false_alarms(score):
        return false_alarms_at(options.recall, score, rows.fault, options.each)

    def recall(score):
        return (scores_to_find(score, rows.fault, options.each) > ALARM_ABOVE).mean()

    score, random = model.predict_proba(rows.features)[:, 1], np.random.default_rng(0)
    rivals = {"random": int(np.median([false_alarms(random.random(len(score))) for _ in range(21)]))}
    if active:
        rivals["active"] = false_alarms(rows.score)
    counts = ", ".join(f"{name} {count}" for name, count in {"new": false_alarms(score), **rivals}.items())
    metrics = {
        "compared_on": f"{len(score)} readings of {len(set(rows.device))} held-out devices, with {faults} faults",
        "false_alarms": f"{counts}, at a recall of {options.recall} per {options.each}",
        "recall": f"{recall(score):.3f} at the built-in threshold",
    }
    print("\n".join(f"{key.replace('_', ' ')}: {value}" for key, value in metrics.items()), flush=True)
    if false_alarms(score) >= (1 - options.margin) * min(rivals.values()):
        raise Stop(NOT_BETTER, f"the new model is not {options.margin:.0%} better, so nothing changes")
    if recall(score) < min(options.recall, recall(rows.score) if active else 1) - RECALL_SLACK:
        raise Stop(NOT_BETTER, "the new model misses too much at its built-in threshold, so nothing changes")
    return metrics


def publish(name, model, rows, inputs, directory, *options):
    """Publishes the model with a self-test over the whole range of its scores, and returns the version."""
    file, self_test = directory / "model.onnx", directory / "self-test.json"
    onnx.save(Scaling(inputs).prepend_to(to_onnx(model, rows.features[:1], options={"zipmap": False})), file)
    # Rounding decides the answer for a row that lies on a tree's threshold, so the self-test leaves those out.
    below, above = (model.decision_function(rows.features * factor) for factor in (1 - 1e-5, 1 + 1e-5))
    by_score = np.argsort(below)
    by_score = by_score[(below == above)[by_score]] if (below == above).any() else by_score
    # The manifest has at most 64 KiB, so a model with many inputs gets fewer rows.
    samples = rows[by_score[np.linspace(0, len(by_score) - 1, min(32, 2000 // rows.inputs.shape[1]), dtype=int)]]
    answers = {"probabilities": model.predict_proba(samples.features).tolist()}
    self_test.write_text(json.dumps({"inputs": samples.inputs.tolist(), "outputs": answers}))
    trained_on = f"trained_on={len(rows.device)} readings of {len(set(rows.device))} devices"
    about = ["--inputs", inputs, "--self-test", self_test, "--meta", trained_on, "--meta", f"held_out={SPLIT}"]
    return json.loads(tidegate("model", "publish", name, file, *about, *options, "--json").stdout)["version"]


def gateways(group):
    listed = tidegate("gateways", "list", "--json", *(["--group", group] if group else []))
    return [json.loads(line) for line in listed.stdout.splitlines()]


def versions(name, group, kind, **wanted):
    """Returns the versions that the gateways are "assigned" or have "reported", among the entries with these values."""
    entries = [entry for gateway in gateways(group) for entry in (gateway.get("models") or {}).get(kind, [])]
    return {entry["version"] for entry in entries if (wanted | {"name": name}).items() <= entry.items()}


def active_version(name, group):
    """Returns the version that the gateways run, or None before the first one."""
    active = versions(name, group, "assigned", mode="active")
    if len(active) > 1:
        raise Stop(ERROR, f"the gateways run the versions {sorted(active)}; roll out one of them, or pass --group")
    if not active:
        return None
    shown = json.loads(tidegate("model", "show", name, "--json").stdout)["versions"]
    if not any(it["version"] in active and it.get("metadata", {}).get("held_out") == SPLIT for it in shown):
        print("warning: the active version may have trained on the held-out devices, which favors it", flush=True)
    return active.pop()


def roll_out(version, active, options):
    """Runs the version as a shadow, and then activates it. Both steps are behind gates."""
    rollout = ["model", "rollout", options.name, *(["--group", options.group] if options.group else ["--all"])]
    gates = ["--gate-events", options.gate_events, "--gate-errors", "1%", "--gate-alarms", options.gate_alarms]
    for step, outcome in (["--shadow"], "shadowing"), ([], "active"):
        rollout_id = f"{options.name}-{version}-{outcome}"
        wait = ["--id", rollout_id, "--wait", "--timeout", options.timeout, *options.rollout_options]
        done = tidegate(*rollout, version, *step, *gates, *wait, check=False)
        print(done.stdout, end="", flush=True)
        # Code 2 means that some gateways are offline, or failed within the limits. At least one must run the version.
        if done.returncode in (0, 2) and version in versions(options.name, options.group, "reported", outcome=outcome):
            continue
        if any(gateway["rollout"] for gateway in gateways(options.group)):
            tidegate("rollout", "abort", rollout_id, "--reason", "loop.py stopped waiting", check=False)
        # An aborted activation restores the shadow. A rollout of the old version ends it, also for late joiners.
        if version in versions(options.name, options.group, "assigned", mode="shadow"):
            tidegate(*rollout, active or "--off", "--rollback", "--waves", "100%", "--soak", "0s")
        raise Stop(STOPPED, f"version {version} is stopped; see `tidegate rollout show {rollout_id}`")


def run(options):
    directory = options.dir or Path(f"{options.name}.loop")
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Stop(BUSY, f"another run holds {lock.name}") from None
        if any(gateway["rollout"] for gateway in gateways(options.group)):
            raise Stop(BUSY, "a gateway is in an unfinished rollout; see `tidegate rollout list`")
        active = active_version(options.name, options.group)
        selection = ["--device", options.device, *(["--from", options.since] if options.since else [])]
        rows = export(options.inputs, options.labels, directory / "rows.parquet", *selection)
        held_out = np.isin(rows.device, [device for device in set(rows.device) if is_held_out(device)])
        model = train(rows[~held_out], options.recall, options.each)
        metrics = compare(model, rows[held_out], active, options)
        about = [f"--meta={key}={value}" for key, value in metrics.items()]
        about += ["--parent", active] if active else []
        about += ["--sign", options.sign] if options.sign else []
        version = publish(options.name, model, rows[~held_out], options.inputs, directory, *about)
        roll_out(version, active, options)
        print(f"version {version} is active")


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("name", help="name of the model")
    add("--inputs", type=Path, required=True, metavar="FILE", help="JSON file with the new model's inputs")
    add("--labels", type=Path, required=True, metavar="FILE", help="CSV file of all known faults: device,start,end")
    add("--device", default="*", metavar="PATTERN", help="devices to learn from (default: all)")
    add("--from", dest="since", metavar="TIME", help="oldest events to use, such as 90d (default: all)")
    add("--recall", type=float, default=0.8, help="share to find (default: 0.8)")
    add("--each", choices=("reading", "fault"), default="reading", help="what recall counts (default: reading)")
    add("--margin", type=float, default=0.2, help="share of the false alarms that must go (default: 0.2)")
    add("--newest", type=float, default=1, help="share of each held-out device's rows to compare on (default: 1)")
    add("--sign", metavar="FILE", help="artifact key (default: as for `tidegate model publish`)")
    add("--group", help="gateways that get the model (default: all)")
    add("--gate-events", default="1000", metavar="N", help="events that each gateway must score (default: 1000)")
    add("--gate-alarms", default="10%", metavar="SHARE", help="most events that may raise an alarm (default: 10%%)")
    add("--timeout", default="6h", metavar="TIME", help="time after which a rollout is aborted (default: 6h)")
    add("--dir", type=Path, help="directory for the lock, the export and the model (default: NAME.loop)")
    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options = parser.parse_args(sys.argv[1:end], argparse.Namespace(rollout_options=sys.argv[end + 1 :]))
    if not (0 < options.recall <= 1 and 0 < options.newest <= 1 and 0 <= options.margin < 1):
        parser.error("--recall, --newest and --margin must be shares, such as 0.3")
    return options


if __name__ == "__main__":
    try:
        run(parse_options())
    except Stop as stop:
        code, message = stop.args
        print(message, file=sys.stderr)
        sys.exit(code)
