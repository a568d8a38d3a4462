#!/usr/bin/env bash
# ClickHouse fails on a condition that names both a folder's key and a column of the Parquet files.
#
# Software: ClickHouse 26.5, as chdb-core-lite 26.5.0 from PyPI. pyarrow 27.0.0 writes the folder.
#
# Behavior: The files lie in folders such as `date=2026-10-25`. A condition on `date` works, and so does one on the column `device`.
# Both together give the error "Not found column date".
#
# Expected: The sum of the one row that meets both conditions, as DuckDB 2.0.1, Polars 2.2.0 and pyarrow select it.
#
# For gateways: One device's day is the most common question to stored events. Put the date in the pattern, or set
# `optimize_move_to_prewhere = 0`.
#
# Output on 2026-12-30:
# > date = '2026-10-25': 6
# > device = 'oven': 3
# > date = '2026-10-25' and device = 'oven': NOT_FOUND_COLUMN_IN_BLOCK
# > date = '2026-10-25' and device = 'oven' settings optimize_move_to_prewhere = 0: 2
#
# usage: findings/clickhouse-hive-filter.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -q --disable-pip-version-check chdb-core-lite==26.5.0 pyarrow==27.0.0

seen=$(cd "$work" && "$work/venv/bin/python" - <<'PYTHON'
import re

import chdb
import pyarrow
import pyarrow.dataset as ds

table = pyarrow.table({"date": ["2026-10-24", "2026-10-25", "2026-10-25"], "device": ["oven", "oven", "pump"], "n": [1, 2, 4]})
ds.write_dataset(table, "events", format="parquet", partitioning=["date"], partitioning_flavor="hive")
day, device = "date = '2026-10-25'", "device = 'oven'"
for condition in (day, device, f"{day} and {device}", f"{day} and {device} settings optimize_move_to_prewhere = 0"):
    try:
        result = int(chdb.query(f"select sum(n) from file('events/date=*/*.parquet') where {condition}").bytes())
    except Exception as error:
        result = re.findall(r"\(([A-Z_]+)\)", str(error))[-1]
    print(f"{condition}: {result}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
