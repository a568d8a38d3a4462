"""Learns from healthy readings, without labels, and scores how far a new reading lies from them.

The score grows with the Mahalanobis distance of the series' recent means, so it also rises if each mean is usual but
they do not fit together. Everything learned is a constant in the ONNX file, so a gateway cannot forget it.

The README's results hold for these settings. PROTOCOL.md says which data may be used to tune them.
"""

from dataclasses import dataclass

import numpy as np
import onnx.numpy_helper
import onnx.parser

ALARM_ABOVE = 0.5
WINDOW = 15  # readings in a mean; a count suits every event rate
MARGIN = 3**0.5  # the threshold, in multiples of the largest healthy distance
DRIFT_WEIGHT = 100
SMOOTHNESS_POWER = 6
MARK_RADIUS_MIN = 0.25  # a false alert excuses rows this close to it; the threshold's distance is 1
MARK_NOISE_MARGIN = 2

READINGS_MIN = 300  # 20 windows
SERIES_MAX = 32  # a covariance of more series needs much more data than READINGS_MIN
MARK_CENTERS_MAX = 256  # a gateway compares each event with every center
SELF_TEST_ROWS = 16  # fits the manifest's 64 KiB with SERIES_MAX series
FOLDS = 5
QUIET_SECONDS = 30 * 60  # the default `for` of an alert rule on alarms
WEEK_SECONDS = 7 * 24 * 3600

GRAPH = """
<ir_version: 8, opset_import: ["" : 13]>
detector (float[N, WIDTH] inputs) => (float[N, 1] score)
<int64[1] center_axis = {1}, float one = {1}>
{
    readings, means = Split<axis = 1>(inputs)
    rows = Unsqueeze(means, center_axis)
    offsets = Sub(rows, centers)
    whitened = MatMul(offsets, whitening)
    distances = ReduceL2<axes = [2], keepdims = 0>(whitened)
    relative = Div(distances, radii)
    nearest = ReduceMin<axes = [1]>(relative)
    divisor = Add(nearest, one)
    closeness = Reciprocal(divisor)
    score = Sub(one, closeness)
}
"""


class Unusable(Exception):
    """The data cannot give a model. The text tells the owner what to do."""


@dataclass
class Rows:
    """Complete rows of `tidegate export --inputs`, sorted by device and time."""

    inputs: np.ndarray
    device: np.ndarray
    seconds: np.ndarray

    def __getitem__(self, chosen):
        return Rows(self.inputs[chosen], self.device[chosen], self.seconds[chosen])

    def by_device(self):
        """Returns the row numbers of each device."""
        return np.split(np.arange(len(self.device)), np.flatnonzero(self.device[1:] != self.device[:-1]) + 1)


@dataclass
class Detector:
    """A row is healthy if its means lie within the radius of a center."""

    centers: np.ndarray  # one for each device, and then those of false alerts
    radii: np.ndarray
    whitening: np.ndarray

    def distance(self, offsets):
        return np.linalg.norm(offsets @ self.whitening, axis=1)

    def score(self, inputs):
        means = means_of(inputs)
        nearest = np.full(len(means), np.inf)
        for center, radius in zip(self.centers, self.radii):
            nearest = np.minimum(nearest, self.distance(means - center) / radius)
        return 1 - 1 / (1 + nearest)

    def to_onnx(self):
        model = onnx.parser.parse_model(GRAPH.replace("WIDTH", str(2 * len(self.whitening))))
        model.graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in vars(self).items())
        return model

    @classmethod
    def from_onnx(cls, model):
        if model.graph.name != "detector":
            raise Unusable("the active version is another kind of model; choose another name for this one")
        arrays = {tensor.name: onnx.numpy_helper.to_array(tensor) for tensor in model.graph.initializer}
        return cls(**{name: arrays[name] for name in cls.__annotations__})

    def self_test(self, inputs):
        """Returns a self-test over the whole range of these rows' scores."""
        by_score = np.argsort(self.score(inputs))
        samples = inputs[by_score[np.linspace(0, len(inputs) - 1, SELF_TEST_ROWS, dtype=int)]]
        return {"inputs": samples.tolist(), "outputs": {"score": self.score(samples).tolist()}}


def choose_series(healthy):
    """Returns the usable series, and a reason for each other one. `healthy` has each series' values per device."""
    names, left_out = [], {}
    for name, devices in sorted(healthy.items()):
        readings = [values[np.isfinite(values)] for values in devices]
        fewest = min(map(len, readings))
        steps = np.concatenate([np.diff(values) for values in readings])
        if fewest < READINGS_MIN:
            left_out[name] = f"a device has {fewest} readings, and {READINGS_MIN} are needed"
        elif not steps.any():
            left_out[name] = "it is constant"
        elif (steps < 0).sum() <= 0.01 * (steps > 0).sum():  # a counter may be reset now and then
            left_out[name] = "it only rises, like a counter"
        elif len(names) == SERIES_MAX:
            left_out[name] = f"a model takes at most {SERIES_MAX} series"
        else:
            names.append(name)
    if not names:
        reasons = "; ".join(f"{name}: {reason}" for name, reason in left_out.items()) or "there are no readings"
        raise Unusable(f"no series is usable ({reasons}); name a longer healthy time, in which the machine ran")
    return names, left_out


def columns(names):
    """Returns the model's inputs: the readings, which only training uses, and then their means."""
    readings = [f"last({name})" if "(" in name else name for name in names]
    return readings + [f"mean({reading},{WINDOW})" for reading in readings]


def fit(healthy, marked=None):
    """Returns a detector for the healthy rows, which also accepts the rows that were marked as false alerts."""
    devices = split_devices(healthy)
    model = fit_devices(devices)
    if marked is not None:
        add_centers(model, marked.inputs, mark_radius(model, devices))
    return model


def alerts(rows, score):
    """Returns the device and the times of the first and last alarm, for each alert that a gateway would begin."""
    alarms = np.flatnonzero(score > ALARM_ABOVE)
    device, seconds = rows.device[alarms], rows.seconds[alarms]
    has_ended = (np.diff(seconds) >= QUIET_SECONDS) & (np.diff(alarms) > 1)
    runs = np.split(alarms, np.flatnonzero(has_ended | (device[1:] != device[:-1])) + 1)
    return [(rows.device[run[0]], rows.seconds[run[0]], rows.seconds[run[-1]]) for run in runs if len(run)]


def expected_alerts(healthy):
    """Says how many alerts to expect. Each part of the healthy time is scored by a model that learned from the rest."""
    devices = split_devices(healthy)
    folds = [np.arange(len(rows)) * FOLDS // len(rows) for rows in devices]
    score = np.zeros(len(healthy.inputs))
    for number in range(FOLDS):
        model = fit_devices([rows[fold != number] for rows, fold in zip(devices, folds)])
        is_held_out = np.concatenate(folds) == number
        score[is_held_out] = model.score(healthy.inputs[is_held_out])
    count = len(alerts(healthy, score))
    weeks = np.mean([np.ptp(healthy.seconds[rows]) for rows in healthy.by_device()]) / WEEK_SECONDS
    if weeks * WEEK_SECONDS < QUIET_SECONDS:
        return "Expect an unknown number of false alerts a week: the healthy time is too short to tell."
    # If no alert was seen, the true mean is below 3 with a confidence of 95%.
    rate = f"about {count / weeks:.1f}" if count else f"0 to {3 / weeks:.1f}"
    return f"Expect {rate} false alerts a week if the machine runs as it did ({count} in a trial on {7 * weeks:.1f} days)."


def compare(rows, is_healthy, fault, old_score, new_score):
    """Returns whether the new version is better, and why. `fault` is the number of each row's known fault, or 0."""
    lost = sorted(found_faults(fault, old_score) - found_faults(fault, new_score))
    if lost:
        first = np.argmax(fault == lost[0])
        since = np.datetime64(int(rows.seconds[first]), "s")
        return False, f"the new version misses the known fault of {rows.device[first]} at {since}Z"
    old, new = (np.where(is_healthy & (fault == 0), score, 0) for score in (old_score, new_score))
    old_alerts, new_alerts = len(alerts(rows, old)), len(alerts(rows, new))
    is_better = new_alerts <= old_alerts and (new > ALARM_ABOVE).sum() < (old > ALARM_ABOVE).sum()
    reason = f"false alerts: {old_alerts} with the active version, {new_alerts} with the new one"
    if fault.any():
        reason += f"; known faults found: {len(found_faults(fault, new_score))} of {len(set(fault) - {0})}"
    return bool(is_better), reason


def found_faults(fault, score):
    return set(fault[score > ALARM_ABOVE]) - {0}


def means_of(inputs):
    return np.hsplit(inputs, 2)[1]


def split_devices(healthy):
    """Returns the inputs of each device, if all have enough."""
    devices = healthy.by_device()
    fewest, needed = min(devices, key=len), READINGS_MIN - WINDOW
    if len(fewest) < needed:
        owner = healthy.device[fewest[0]] if len(fewest) else "the healthy time"
        raise Unusable(f"{owner} has {len(fewest)} events with all inputs, and {needed} are needed; name a longer time")
    return [healthy.inputs[rows].astype(np.float64) for rows in devices]


def fit_devices(devices):
    """Returns a detector with one center for each device. The devices share the spread around their centers."""
    readings, means = zip(*(np.hsplit(rows, 2) for rows in devices))
    drift = np.mean(list(map(drift_variance, readings, means)), axis=0)
    centers = [rows.mean(axis=0) for rows in means]
    offsets = np.concatenate([rows - center for rows, center in zip(means, centers)])
    # The floor keeps the covariance invertible if two series are copies, or if a mean is constant in these rows.
    floor = 1e-3 * offsets.var(axis=0) + 1e-8 * np.ptp(np.concatenate(readings), axis=0) ** 2 + 1e-24
    covariance = offsets.T @ offsets / len(offsets) + np.diag(drift + floor)
    whitening = np.linalg.inv(np.linalg.cholesky(covariance)).T
    largest = np.linalg.norm(offsets @ whitening, axis=1).max() or 1
    return Detector(
        centers=np.array(centers, np.float32),
        radii=np.ones(len(centers), np.float32),
        whitening=np.float32(whitening / (MARGIN * largest)),
    )


def drift_variance(readings, means):
    """Returns extra room for smooth series whose level differs between the quarters of the healthy time.

    Such a series, like the temperature of a motor that warms up, has not shown its whole range yet.
    """
    roughness = np.diff(readings, axis=0).var(axis=0) / (2 * readings.var(axis=0) + 1e-24)
    levels = [quarter.mean(axis=0) for quarter in np.array_split(means, 4)]
    return DRIFT_WEIGHT * (1 - roughness).clip(0) ** SMOOTHNESS_POWER * np.var(levels, axis=0)


def mark_radius(model, devices):
    """Returns a radius that spans the noise. With many noisy series, two means of the same state lie far apart."""
    steps = means_of(np.concatenate([rows[WINDOW:] - rows[:-WINDOW] for rows in devices]))
    return max(MARK_RADIUS_MIN, MARK_NOISE_MARGIN * np.median(model.distance(steps)))


def add_centers(model, inputs, radius):
    """Adds centers among the means that raise alarms. A higher threshold would hide faults of every other kind, too."""
    odd = means_of(inputs[model.score(inputs) > ALARM_ABOVE])
    nearest = np.full(len(odd), np.inf)
    for _ in range(MARK_CENTERS_MAX):
        if (nearest <= radius / 2).all():
            break
        center = odd[nearest.argmax()]
        nearest = np.minimum(nearest, model.distance(odd - center))
        model.centers = np.vstack([model.centers, center], dtype=np.float32)
        model.radii = np.append(model.radii, np.float32(radius))
