#!/usr/bin/env bash
# ClickHouse prints the number 1e100 as 1e10.
#
# Software: ClickHouse 26.5, as chdb-core-lite 26.5.0 from PyPI.
#
# Behavior: A Float64 loses a zero in the middle of a three-digit exponent when it becomes text. The number itself is right, as its
# logarithm shows. JSONExtractRaw prints numbers in the same way, so it changes the JSON.
#
# Expected: 1e100, 1e-105 and 1.7976931348623157e308, which is how Python prints them apart from a plus sign.
#
# For gateways: Some devices send the largest double to say "no value". A filter for that number misses it once it has been text.
# Tidegate's view `events_readings` takes its numbers from such text.
#
# Output on 2026-12-30:
# > 1e100 is printed as 1e10, its logarithm is 100, and JSONExtractRaw gives 1e10
# > 1e-105 is printed as 1e-15, its logarithm is -105, and JSONExtractRaw gives 1e-15
# > 1e123 is printed as 1e123, its logarithm is 123, and JSONExtractRaw gives 1e123
# > 1.7976931348623157e308 is printed as 1.7976931348623157e38, its logarithm is 308, and JSONExtractRaw gives 1.7976931348623157e38
#
# usage: findings/clickhouse-exponent.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -q --disable-pip-version-check chdb-core-lite==26.5.0

seen=$(cd "$work" && "$work/venv/bin/python" - <<'PYTHON'
import chdb

for number in ("1e100", "1e-105", "1e123", "1.7976931348623157e308"):
    query = f"select {number}, round(log10({number})), JSONExtractRaw('[{number}]', 1)"
    printed, logarithm, raw = chdb.query(query, "TabSeparated").bytes().decode().split()
    print(f"{number} is printed as {printed}, its logarithm is {logarithm}, and JSONExtractRaw gives {raw}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
