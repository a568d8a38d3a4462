"""A model that needs no training: does the value, or the mean of the last 12, leave the range seen so far?"""

import json

import onnx.parser

# Each quantity, and then its minimum and maximum over up to 10,000 earlier readings.
COLUMNS = [
    column
    for quantity in ("value", "mean(value,12)")
    for column in (quantity, f"lag(min({quantity},1..10000),1)", f"lag(max({quantity},1..10000),1)")
]

# The excess is the distance beyond the nearest limit, in widths of the range. An excess of 0 gives the score 0.5.
MODEL = """
<ir_version: 8, opset_import: ["" : 13]>
range_check (float[N, 6] inputs) => (float[N, 1] score)
<float[6, 4] to_distances = {-1,1,0,0, 1,0,0,0, 0,-1,0,0, 0,0,-1,1, 0,0,1,0, 0,0,0,-1},
 float[6, 4] to_widths = {0,0,0,0, -1,-1,0,0, 1,1,0,0, 0,0,0,0, 0,0,-1,-1, 0,0,1,1},
 float tiny = {0.000000001}, float half = {0.5}>
{
    distances = MatMul(inputs, to_distances)
    widths = MatMul(inputs, to_widths)
    divisors = Add(widths, tiny)
    excesses = Div(distances, divisors)
    excess = ReduceMax<axes = [1]>(excesses)
    bounded = Softsign(excess)
    halved = Mul(bounded, half)
    score = Add(halved, half)
}
"""

SELF_TEST = {
    "inputs": [[5, 0, 10, 5, 4, 6], [10, 0, 10, 5, 4, 6], [20, 0, 10, 5, 4, 6], [5, 0, 10, 2, 4, 6]],
    "outputs": {"score": [1 / 3, 0.5, 0.75, 0.75]},
}


def write(directory):
    """Writes the model, and returns the arguments of `tidegate model publish NAME`."""
    model, inputs, self_test = (directory / f"range-check.{end}" for end in ("onnx", "inputs.json", "self-test.json"))
    onnx.save(onnx.parser.parse_model(MODEL), model)
    inputs.write_text(json.dumps({"columns": COLUMNS}))
    self_test.write_text(json.dumps(SELF_TEST))
    return [model, "--inputs", inputs, "--self-test", self_test]
