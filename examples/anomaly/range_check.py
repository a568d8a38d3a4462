"""The simplest model: does the value, or the mean of the last 12, leave the range that it had in training?

The limits are constants in the model, so each device needs a model of its own. A window such as max(value,1..10000)
would need no training, but a restarted gateway refills it only from its newest events, and so forgets the range.
"""

import numpy as np
import onnx.numpy_helper
import onnx.parser

WINDOW = 12
COLUMNS = ["value", f"mean(value,{WINDOW})"]

# The excess is the distance beyond the nearest limit, in widths of the range. An excess of 0 gives the score 0.5.
GRAPH = """
<ir_version: 8, opset_import: ["" : 13]>
range_check (float[N, 2] inputs) => (float[N, 1] score)
<float half = {0.5}>
{
    below = Sub(lowest, inputs)
    above = Sub(inputs, highest)
    distances = Max(below, above)
    excesses = Div(distances, widths)
    excess = ReduceMax<axes = [1]>(excesses)
    bounded = Softsign(excess)
    halved = Mul(bounded, half)
    score = Add(halved, half)
}
"""


def fit(inputs):
    """Returns the ONNX model for the range of these rows, and its self-test."""
    lowest, highest = np.float32(inputs.min(axis=0)), np.float32(inputs.max(axis=0))
    widths = highest - lowest
    if not widths.all():
        raise ValueError("the series is constant, so it has no range; train on a longer time")
    model = onnx.parser.parse_model(GRAPH)
    limits = {"lowest": lowest, "highest": highest, "widths": widths}
    model.graph.initializer.extend(onnx.numpy_helper.from_array(value, name) for name, value in limits.items())
    rows = np.array([lowest - widths, lowest + widths / 2, highest, highest + widths])
    return model, {"inputs": rows.tolist(), "outputs": {"score": [0.75, 1 / 3, 0.5, 0.75]}}
