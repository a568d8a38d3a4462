#!/usr/bin/env python3
"""Trains a model on the events that the cloud has stored, writes it as ONNX, and optionally publishes it.

  train.py DIR --out model.onnx --metrics metrics.json [--fields load,hall,…] [--recall 0.8]
           [--publish NAME --sign KEY [--version N] [--cloud URL] [--tidegate PATH]]

DIR is the directory of the cloud's "files" sink. Training uses every machine.telemetry event that has all the
fields. A reading is faulty if a machine.report event covers it.

Training also chooses the threshold, by three-fold cross-validation split by machine. It takes the highest threshold
that reaches the requested recall, then trains the final network on all readings. The model shifts its scores so that
the threshold is always 0.5. A new version therefore needs no new configuration, and active and shadow versions are
comparable.

Next to model.onnx, the script writes model.self-test.json: some readings and the scores that training gave them.
Publishing and every gateway refuse the model if the ONNX file scores them differently.
"""

import argparse
import json
import subprocess
import sys
import warnings
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
import onnx
from onnx import TensorProto, helper
from skl2onnx import to_onnx
from sklearn.exceptions import ConvergenceWarning
from sklearn.neural_network import MLPClassifier

import lake
from lake import Readings
from simulate import FIELDS
from worth import Count, Each, count, threshold_for

FOLDS = 3
FAULTY_MIN = 30  # fewer faulty readings give no meaningful network or threshold
HIDDEN, NETWORKS = 16, 2
BATCH, STEPS, LEARNING_RATE = 512, 2500, 0.004
ALARM_ABOVE = 0.5  # the same for every model, after the shift
OPSET, IR_VERSION = 13, 8
SELF_TEST_ROWS = 32


@dataclass
class Trained:
    """A network, its threshold, and the cross-validation counts at that threshold."""

    network: MLPClassifier
    threshold: float
    crossed: Count

    def scores(self, rows: np.ndarray) -> np.ndarray:
        """Returns the unshifted scores: the probability of a fault."""
        return self.network.predict_proba(rows)[:, 1]

    @property
    def pivot(self) -> float:
        """The threshold, kept away from 0 and 1 so that the shift can divide by both distances."""
        return min(max(self.threshold, 1e-6), 1 - 1e-6)


def network(rows: np.ndarray, faulty: np.ndarray, seed: int) -> MLPClassifier:
    """Trains NETWORKS networks from different initial weights and merges them into one that takes raw fields.

    Gateways do not support the ONNX operator for scikit-learn's scalers, so scaling is folded into the weights.
    Networks with one hidden layer can be joined into a wider one that averages them, which reduces variance.
    """
    mean, deviation = rows.mean(axis=0), rows.std(axis=0) + 1e-6
    scaled, labels = (rows - mean) / deviation, faulty.astype(np.int64)
    epochs = max(1, STEPS * BATCH // len(rows))  # keeps the number of training steps independent of the data size
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        made = [
            MLPClassifier(
                (HIDDEN,),
                batch_size=min(BATCH, len(rows)),
                max_iter=epochs,
                n_iter_no_change=epochs,
                tol=0.0,
                learning_rate_init=LEARNING_RATE,
                alpha=1e-3,
                random_state=seed * NETWORKS + n,
            ).fit(scaled, labels)
            for n in range(NETWORKS)
        ]
    first, second = (np.concatenate([net.coefs_[layer] for net in made], axis=1 - layer) for layer in (0, 1))
    within = np.concatenate([net.intercepts_[0] for net in made])
    mixed = made[0]
    mixed.coefs_ = [first / deviation[:, None], second / NETWORKS]
    mixed.intercepts_ = [within - (mean / deviation) @ first, sum(net.intercepts_[1] for net in made) / NETWORKS]
    mixed.hidden_layer_sizes = (HIDDEN * NETWORKS,)
    return mixed


def parts(machines: np.ndarray, faulty: np.ndarray, seed: int) -> np.ndarray:
    """Returns each reading's fold. A machine is in only one fold, and faulty machines are spread over all folds."""
    names = np.random.default_rng(seed).permutation(sorted(set(machines)))
    broken = set(machines[faulty])
    dealt = sorted(names, key=lambda name: name not in broken)
    part = {name: n % FOLDS for n, name in enumerate(dealt)}
    return np.array([part[machine] for machine in machines])


def train(
    rows: np.ndarray, faults: np.ndarray, machines: np.ndarray, recall: float, each: Each = "reading", seed: int = 1
) -> Trained:
    """Chooses the threshold by cross-validation, then trains a network on all readings."""
    faulty = faults >= 0
    part, score = parts(machines, faulty, seed), np.zeros(len(rows))
    for fold in set(part):
        others = part != fold
        if not faulty[others].any():
            raise ValueError("too few machines have fault reports for cross-validation")
        score[~others] = network(rows[others], faulty[others], seed).predict_proba(rows[~others])[:, 1]
    threshold = threshold_for(recall, score, faults, each)
    return Trained(network(rows, faulty, seed), threshold, count(score, faults, threshold, each))


def to_model(trained: Trained, columns: int) -> bytes:
    """Exports ONNX. For probability p and threshold t, "score" is 0.5 · min(p/t, 1) + 0.5 · max((p − t)/(1 − t), 0)."""
    # Without zipmap the probabilities are a tensor.
    example = np.zeros((1, columns), np.float32)
    model = to_onnx(trained.network, example, options={"zipmap": False}, target_opset={"": OPSET, "ai.onnx.ml": 1})
    t = trained.pivot
    half = ALARM_ABOVE
    constants = {
        "column": [0, 1],
        "t": [t],
        "below": [half / t],
        "above": [half / (1 - t)],
        "half": [half],
        "zero": [0],
    }
    for name, values in constants.items():
        shape = [2, 1] if name == "column" else [1, 1]
        model.graph.initializer.append(helper.make_tensor(name, TensorProto.FLOAT, shape, values))
    nodes = [
        ("MatMul", ["probabilities", "column"], "p"),
        ("Mul", ["p", "below"], "low"),
        ("Min", ["low", "half"], "lower"),
        ("Sub", ["p", "t"], "over"),
        ("Mul", ["over", "above"], "high"),
        ("Max", ["high", "zero"], "upper"),
        ("Add", ["lower", "upper"], "score"),
    ]
    model.graph.node.extend(helper.make_node(kind, given, [gives], name=gives) for kind, given, gives in nodes)
    del model.graph.output[:]
    model.graph.output.append(helper.make_tensor_value_info("score", TensorProto.FLOAT, [None, 1]))
    model.ir_version = IR_VERSION
    onnx.checker.check_model(model)
    return model.SerializeToString()


def self_test(trained: Trained, rows: np.ndarray, fields: list[str]) -> dict[str, object]:
    """Returns readings from the whole range of scores, with the scores that the ONNX file must give them.

    No row has a gap: the network takes none, and the gateways do not score an event that lacks a field.
    """
    scores = np.interp(trained.scores(rows), [0, trained.pivot, 1], [0, ALARM_ABOVE, 1])
    chosen = [np.abs(scores - wanted).argmin() for wanted in np.linspace(0, 1, SELF_TEST_ROWS)]
    # The shift magnifies rounding errors if the threshold is close to 0 or 1.
    tolerance = min(1e-4 + 1e-6 / min(trained.pivot, 1 - trained.pivot), 0.1)
    outputs = {"score": scores[chosen].tolist()}
    return {"inputs": rows[chosen].tolist(), "outputs": outputs, "fields": fields, "tolerance": tolerance}


def self_test_path(model: str) -> Path:
    """Returns the path of the self-test that belongs to a model file."""
    return Path(model).with_suffix(".self-test.json")


def day(time: float) -> str:
    """Formats a time as a date."""
    return str(np.datetime64(int(time), "s").astype("datetime64[D]"))


def publish(options: argparse.Namespace, told: dict[str, str]) -> str | None:
    """Signs and publishes the model, with its metrics and self-test. Returns an error message or None."""
    command = [options.tidegate, "model", "publish", options.publish, options.out, "--sign", options.sign]
    command += ["--self-test", str(self_test_path(options.out))]
    command += ["--version", str(options.version)] if options.version else []
    command += ["--parent", str(options.parent)] if options.parent else []
    command += ["--cloud", options.cloud] if options.cloud else []
    for key, value in told.items():
        command += ["--meta", f"{key}={value}"]
    code = subprocess.run(command, check=False).returncode
    return f"tidegate model publish exited with code {code}" if code else None


def in_use(readings: Readings, each: Each) -> dict[str, str]:
    """Summarizes how the active version performed on the readings that it scored."""
    scored = ~np.isnan(readings.active.score)
    faults = readings.faults[scored]
    if not (faults >= 0).any():
        return {}
    counted = count(readings.active.score[scored], faults, ALARM_ABOVE, each)
    healthy = counted.false_alarms + counted.quiet
    worth = f"recall {counted.recall:.3f}, {counted.false_alarms} false alarms of {healthy}"
    return {"in_use_meanwhile": f"version {readings.active.version[scored].max()}: {worth}"}


def parsed() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path, metavar="DIR")
    parser.add_argument("--out", required=True, help="output file for the ONNX model")
    parser.add_argument("--metrics", help="output file for the model's metrics, as JSON")
    parser.add_argument(
        "--fields", default=",".join(FIELDS), help="telemetry fields, in the order of inference.fields"
    )
    parser.add_argument("--recall", type=float, default=0.8, help="fraction of faulty readings to find (default: 0.8)")
    parser.add_argument(
        "--each",
        choices=("reading", "fault"),
        default="reading",
        help="the unit of recall: faulty readings, or faults found at least once",
    )
    parser.add_argument("--publish", metavar="NAME", help="publish the model under this name")
    parser.add_argument("--sign", metavar="KEY", help="file with the secret signing key")
    parser.add_argument("--version", type=int, help="version to publish (default: the next one)")
    parser.add_argument("--parent", type=int, help="version that this one replaces")
    parser.add_argument("--cloud", help="URL of the cloud (default: http://127.0.0.1:8900)")
    parser.add_argument("--tidegate", default="tidegate", help="path of the binary (default: tidegate)")
    options = parser.parse_args()
    if (options.publish is None) != (options.sign is None):
        parser.error("--publish and --sign must be used together")
    return options


def main() -> str | None:
    """Trains, writes and optionally publishes a model. Returns an error message or None."""
    options = parsed()
    fields = options.fields.split(",")
    readings = lake.readings(lake.once(lake.stored(options.directory)), fields)
    if readings.faulty.sum() < FAULTY_MIN or len(set(readings.machines)) < 2:
        few = f"{int(readings.faulty.sum())} faulty readings of {len(set(readings.machines))} machines"
        return f"{few}: too few to train on"
    try:
        trained = train(readings.rows, readings.faults, readings.machines, options.recall, options.each)
    except ValueError as error:
        return str(error)
    Path(options.out).write_bytes(to_model(trained, len(fields)))
    self_test_path(options.out).write_text(json.dumps(self_test(trained, readings.rows, fields)) + "\n")
    machines, crossed = len(set(readings.machines)), trained.crossed
    told = {
        "trained_on": f"{len(readings.rows)} readings of {machines} machines, {int(readings.faulty.sum())} faulty",
        "from": day(readings.times.min()),
        "until": day(readings.times.max()),
        "recall": f"{crossed.recall:.3f}",
        "false_alarms": f"{crossed.false_alarms} of {crossed.false_alarms + crossed.quiet}",
    } | in_use(readings, options.each)
    print("\n".join(f"  {key.replace('_', ' ')}: {value}" for key, value in told.items()))
    if options.metrics:
        metrics = told | {"fields": fields, "threshold": trained.threshold, "crossed": asdict(crossed)}
        Path(options.metrics).write_text(json.dumps(metrics, indent=2) + "\n")
    if options.publish:
        return publish(options, told)
    return None


if __name__ == "__main__":
    sys.exit(main())
