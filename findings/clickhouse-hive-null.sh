#!/usr/bin/env bash
# ClickHouse cannot query a folder that is partitioned by date if one row has no date.
#
# Software: ClickHouse 26.5, as chdb-core-lite 26.5.0 from PyPI. pyarrow 27.0.0 writes the folder and counts its rows.
#
# Behavior: pyarrow writes two rows with a date and one without. It puts that one in `date=__HIVE_DEFAULT_PARTITION__`, which is Hive's
# name for null. ClickHouse takes `date` for a Date, and then fails on that name, even if the query asks for another day.
#
# Expected: pyarrow, DuckDB 2.0.1 and Polars 2.2.0 read the name as null.
#
# For gateways: Devices without a clock send events that belong to no day, and Tidegate's file sink keeps them in such a folder. A
# query that has worked for months fails after the first of them. Leave the folder out with the pattern `date=2*`.
#
# Output on 2026-12-30:
# > pyarrow: 1 row of that day, 1 without a date
# > ClickHouse with date=*: CANNOT_PARSE_DATE
# > ClickHouse with date=2*: 1
#
# usage: findings/clickhouse-hive-null.sh    (needs python3 with venv; exits with 1 if the behavior has changed)
set -euo pipefail
expected=$(sed -n 's/^# > //p' "$0")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
python3 -m venv "$work/venv"
"$work/venv/bin/pip" install -q --disable-pip-version-check chdb-core-lite==26.5.0 pyarrow==27.0.0

seen=$(cd "$work" && "$work/venv/bin/python" - <<'PYTHON'
import datetime
import re

import chdb
import pyarrow
import pyarrow.dataset as ds

table = pyarrow.table({"date": [datetime.date(2026, 10, 24), datetime.date(2026, 10, 25), None], "n": [1, 2, 3]})
ds.write_dataset(table, "events", format="parquet", partitioning=["date"], partitioning_flavor="hive")
events = ds.dataset("events", partitioning="hive")
of_day, without = (events.count_rows(filter=rows) for rows in (ds.field("date") == "2026-10-25", ds.field("date").is_null()))
print(f"pyarrow: {of_day} row of that day, {without} without a date")
for folders in ("date=*", "date=2*"):
    try:
        result = int(chdb.query(f"select count() from file('events/{folders}/*.parquet') where date = '2026-10-25'").bytes())
    except Exception as error:
        result = re.findall(r"\(([A-Z_]+)\)", str(error))[-1]
    print(f"ClickHouse with {folders}: {result}")
PYTHON
)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behavior has changed; before, the output was:"$'\n'"$expected" >&2; exit 1; }
