"""The simplest model: does the value, or the mean of the last 12, leave the range seen so far?

The range from training is a constant in the model, so each device needs a model of its own. The gateway's windows only
widen that range. A restart can empty the windows, so train again now and then to keep what they have added.
"""

import numpy as np
import onnx.numpy_helper
import onnx.parser

WINDOW = 12
QUANTITIES = ["value", f"mean(value,{WINDOW})"]
# The quantities, and then their minimums and maximums over up to 10,000 earlier readings.
COLUMNS = QUANTITIES + [f"lag({limit}({quantity},1..10000),1)" for limit in ("min", "max") for quantity in QUANTITIES]

# The excess is the distance beyond the nearest limit, in widths of the range. An excess of 0 gives the score 0.5.
GRAPH = """
<ir_version: 8, opset_import: ["" : 13]>
range_check (float[N, 6] inputs) => (float[N, 1] score)
<float half = {0.5}>
{
    quantities, recent_lowest, recent_highest = Split<axis = 1>(inputs)
    lowest = Min(recent_lowest, learned_lowest)
    highest = Max(recent_highest, learned_highest)
    below = Sub(lowest, quantities)
    above = Sub(quantities, highest)
    distances = Max(below, above)
    widths = Sub(highest, lowest)
    excesses = Div(distances, widths)
    excess = ReduceMax<axes = [1]>(excesses)
    bounded = Softsign(excess)
    halved = Mul(bounded, half)
    score = Add(halved, half)
}
"""


def fit(quantities):
    """Returns the ONNX model and its self-test, for rows with one column for each of QUANTITIES."""
    lowest, highest = np.float32(quantities.min(axis=0)), np.float32(quantities.max(axis=0))
    if (lowest == highest).any():
        raise ValueError("the series is constant, so it has no range; train on a longer time")
    model = onnx.parser.parse_model(GRAPH)
    limits = {"learned_lowest": lowest, "learned_highest": highest}
    model.graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in limits.items())

    middle, beyond = (lowest + highest) / 2, 2 * highest - lowest
    # In the first two rows, the windows have forgotten the range. In the last one, they have widened it.
    rows = [(lowest, middle, middle), (beyond, middle, middle), (highest, middle, beyond)]
    return model, {"inputs": [np.concatenate(row).tolist() for row in rows], "outputs": {"score": [0.5, 0.75, 1 / 3]}}
