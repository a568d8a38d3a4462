"""Trains boosted trees on labeled faults, for `loop.py --labels`.

A third of the devices, chosen by a hash of the name, is never used for training. On these, the new model must raise
fewer false alarms at equal recall than the active version did on the gateways, and than random scores.

A pair of inputs over a range, such as mean(S,30..2000) and std(S,30..2000), is the baseline of the series S. The model
sees S and its other means and deviations only relative to it. That helps if devices have different normal levels.
"""

import hashlib
import math
import re
from collections import defaultdict

import numpy as np
import onnx.parser
import ydf

from cloud import NOT_BETTER, UNUSABLE_DATA, Stop, ask
from deploy import Candidate
from detector import ALARM_ABOVE

SPLIT = "sha256(device)[0] % 3 == 0"  # goes into the manifest; change it together with is_held_out
FAULTS_MIN = 5  # with fewer held-out faults, one of them decides the comparison
RECALL_SLACK = 0.15  # the built-in threshold is an estimate, so its recall may fall this far short
FOLDS = 4
BOOSTING = {
    "num_trees": 100,
    "max_depth": 4,  # counts the leaves too
    "min_examples": 20,
    "num_candidate_attributes_ratio": 0.3,
    "use_hessian_gain": True,
    "validation_ratio": 0.0,
    "early_stopping": "NONE",
    "num_threads": 1,
}

GRAPH = """
<ir_version: 8, opset_import: ["" : 13, "ai.onnx.ml" : 1]>
trees (float[N, WIDTH] inputs) => (float[N, 1] score)
{
    values = Gather<axis = 1>(inputs, input)
    means = Gather<axis = 1>(inputs, mean)
    deviations = Gather<axis = 1>(inputs, deviation)
    centers = Mul(means, is_centered)
    distances = Sub(values, centers)
    scales = Mul(deviations, is_scaled)
    divisors = Add(scales, floor)
    features = Div(distances, divisors)
    log_odds = ai.onnx.ml.TreeEnsembleRegressor<n_targets = 1>(features)
    score = Sigmoid(log_odds)
}
"""


class Scaling:
    """Computes features as (input - mean * is_centered) / (deviation * is_scaled + floor), as GRAPH does."""

    def __init__(self, columns):
        plan = []
        ranges = dict(re.findall(r"^std\((.+),(\d+\.\.\d+)\)$", "\n".join(columns), re.MULTILINE))
        for index, column in enumerate(columns):
            series = re.sub(r"^(?:mean|std)\((.+),[^,]+\)$", r"\1", column)
            baseline = [f"{function}({series},{ranges.get(series)})" for function in ("mean", "std")]
            if not set(baseline) <= set(columns):
                plan.append((index, index, index, 0, 0, 1))
            elif column not in baseline:
                plan.append((index, *map(columns.index, baseline), int(not column.startswith("std(")), 1, 1e-9))
        self.input, self.mean, self.deviation = np.array(plan, np.int64).T[:3]
        self.is_centered, self.is_scaled, self.floor = np.array(plan, np.float32).T[3:]

    def apply(self, inputs):
        distances = inputs[:, self.input] - inputs[:, self.mean] * self.is_centered
        return distances / (inputs[:, self.deviation] * self.is_scaled + self.floor)


class Trees:
    """Boosted trees that are fitted to some rows."""

    def __init__(self, inputs, rows):
        self.inputs = inputs
        self.scaling = Scaling(inputs["columns"])
        examples = self.features(rows) | {"label": (rows.fault > 0).astype(int)}
        self.forest = ydf.GradientBoostedTreesLearner(label="label", **BOOSTING).train(examples, verbose=0)

    def features(self, rows, factor=1):
        return {str(number): column * factor for number, column in enumerate(self.scaling.apply(rows.inputs).T)}

    def score(self, rows):
        return self.forest.predict(self.features(rows))

    def move_threshold(self, score):
        """Shifts the log odds, so that this score becomes ALARM_ABOVE."""
        score = np.clip(score, 1e-7, 1 - 1e-7)
        self.forest.set_initial_predictions(self.forest.initial_predictions() - math.log(score / (1 - score)))

    def to_onnx(self):
        model = onnx.parser.parse_model(GRAPH.replace("WIDTH", str(len(self.inputs["columns"]))))
        constants = vars(self.scaling).items()
        model.graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in constants)
        ensemble = next(node for node in model.graph.node if node.op_type == "TreeEnsembleRegressor")
        ensemble.attribute.extend(onnx.helper.make_attribute(*pair) for pair in self.ensemble_attributes().items())
        return model

    def ensemble_attributes(self):
        """Returns the nodes of all trees, in the parallel lists that ONNX wants."""
        feature_of = {feature.column_idx: int(feature.name) for feature in self.forest.input_features()}
        lists = defaultdict(list, base_values=self.forest.initial_predictions().tolist())

        def append(prefix, **values):
            for name, value in values.items():
                lists[f"{prefix}_{name}"].append(value)

        for tree_id, tree in enumerate(self.forest.iter_trees()):
            nodes = [tree.root]  # grows during the loop
            for node_id, node in enumerate(nodes):
                append("nodes", treeids=tree_id, nodeids=node_id)
                if node.is_leaf:
                    append("nodes", modes="LEAF", featureids=0, values=0.0)
                    append("nodes", truenodeids=0, falsenodeids=0, missing_value_tracks_true=0)
                    append("target", treeids=tree_id, nodeids=node_id, ids=0, weights=node.value.value)
                else:
                    split = node.condition
                    append("nodes", modes="BRANCH_GTE", featureids=feature_of[split.attribute], values=split.threshold)
                    append("nodes", truenodeids=len(nodes), falsenodeids=len(nodes) + 1)
                    append("nodes", missing_value_tracks_true=int(split.missing))
                    nodes += [node.pos_child, node.neg_child]
        return lists

    def to_candidate(self, rows):
        """Returns the model with a self-test over the whole range of its scores for the training rows."""
        # Rounding decides the answer for a row that lies on a tree's threshold, so the self-test leaves those out.
        below, above = (self.forest.predict(self.features(rows, factor)) for factor in (1 - 1e-5, 1 + 1e-5))
        by_score = np.argsort(below)
        by_score = by_score[(below == above)[by_score]] if (below == above).any() else by_score
        # The manifest has at most 64 KiB, so a model with many inputs gets fewer rows.
        samples = rows[by_score[np.linspace(0, len(by_score) - 1, min(32, 2000 // rows.inputs.shape[1]), dtype=int)]]
        self_test = {"inputs": samples.inputs.tolist(), "outputs": {"score": self.score(samples).tolist()}}
        metadata = {"trained_on": f"{len(rows.device)} readings of {len(set(rows.device))} devices", "held_out": SPLIT}
        return Candidate(self.to_onnx(), self.inputs, self_test, metadata, (rows.fault > 0).mean())


def is_held_out(device):
    return hashlib.sha256(device.encode()).digest()[0] % 3 == 0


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


def train(inputs, rows, recall, each):
    """Returns a model whose score is above ALARM_ABOVE at about this recall, by cross-validation over devices."""
    faulty = set(rows.device[rows.fault > 0])
    if len(faulty) < 2:
        raise Stop(UNUSABLE_DATA, f"{len(faulty)} training devices had a fault, and 2 are needed; label more faults")
    devices = sorted(set(rows.device), key=lambda device: (device in faulty, device))
    fold_of = {device: number % FOLDS for number, device in enumerate(devices)}
    folds = np.array([fold_of[device] for device in rows.device])
    score = np.zeros(len(folds))
    for fold in set(fold_of.values()):
        score[folds == fold] = Trees(inputs, rows[folds != fold]).score(rows[folds == fold])
    model = Trees(inputs, rows)
    model.move_threshold(threshold_at(recall, score, rows.fault, each))
    return model


def compare(model, held_out, active, options):
    """Returns the metrics for the manifest, or stops the run if the model is not better."""
    rows = held_out[held_out.model == f"{options.name}@{active}"] if active else held_out
    faults = len(np.unique(rows.fault[rows.fault > 0]))
    if faults < FAULTS_MIN:
        scored = f" that version {active} scored" if active else ""
        raise Stop(UNUSABLE_DATA, f"held-out devices had {faults} faults{scored}, and {FAULTS_MIN} are needed")

    def false_alarms(score):
        return false_alarms_at(options.recall, score, rows.fault, options.each)

    def recall(score):
        return (scores_to_find(score, rows.fault, options.each) > ALARM_ABOVE).mean()

    score = model.score(rows)
    random = np.random.default_rng(0)
    rivals = {"random": int(np.median([false_alarms(random.random(len(score))) for _ in range(21)]))}
    if active:
        rivals["active"] = false_alarms(rows.score)
        versions = ask("model", "list", options.name)[0]["versions"]
        if not any(it["version"] == active and it.get("metadata", {}).get("held_out") == SPLIT for it in versions):
            print("warning: the active version may have trained on the held-out devices, which favors it")
    counts = ", ".join(f"{name} {count}" for name, count in {"new": false_alarms(score), **rivals}.items())
    metrics = {
        "compared_on": f"{len(score)} readings of {len(set(rows.device))} held-out devices, with {faults} faults",
        "false_alarms": f"{counts}, at a recall of {options.recall} per {options.each}",
        "recall": f"{recall(score):.3f} at the built-in threshold",
    }
    print("\n".join(f"{key.replace('_', ' ')}: {value}" for key, value in metrics.items()))
    if false_alarms(score) >= (1 - options.margin) * min(rivals.values()):
        raise Stop(NOT_BETTER, f"the new model is not {options.margin:.0%} better, so nothing changes")
    if recall(score) < min(options.recall, recall(rows.score) if active else 1) - RECALL_SLACK:
        raise Stop(NOT_BETTER, "the new model misses too much at its built-in threshold, so nothing changes")
    return metrics
