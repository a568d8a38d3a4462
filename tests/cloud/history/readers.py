"""Reads exports with DuckDB, Polars, pandas and DataFusion, each with its default settings.

usage: readers.py DIR    reads all of DIR/*.parquet together, then DIR/*.csv, and prints {"READER FORMAT": rows} as JSON

A row is [microseconds, device, series, value, text]. "READER between" is the number of values from 19 to 21.
"""

import datetime
import glob
import json
import sys

import datafusion
import duckdb
import pandas
import polars
import pyarrow

EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.timezone.utc)


def microseconds(time):
    time = datetime.datetime.fromisoformat(time.replace("Z", "+00:00")) if isinstance(time, str) else time
    return (time.replace(tzinfo=time.tzinfo or EPOCH.tzinfo) - EPOCH) // datetime.timedelta(microseconds=1)


def rows(table):
    found = pyarrow.table(table).to_pylist()
    return sorted([microseconds(row["time"]), row["device"], row["series"], row["value"], row["text"]] for row in found)


results = {}
for format, pattern in (("parquet", f"{sys.argv[1]}/*.parquet"), ("csv", f"{sys.argv[1]}/*.csv")):
    session = datafusion.SessionContext()
    getattr(session, f"register_{format}")("readings", sys.argv[1])
    tables = {
        "DuckDB": duckdb.sql(f"from '{pattern}'"),
        "Polars": getattr(polars, f"read_{format}")(pattern),
        "pandas": pandas.concat(map(getattr(pandas, f"read_{format}"), glob.glob(pattern))),
        "DataFusion": session.table("readings"),
    }
    results |= {f"{reader} {format}": rows(table) for reader, table in tables.items()}
    if format == "parquet":
        between = "select count(*) as n from {} where value between 19 and 21"
        results["DuckDB between"] = duckdb.sql(between.format(f"'{pattern}'")).fetchall()[0][0]
        results["DataFusion between"] = session.sql(between.format("readings")).to_pylist()[0]["n"]
print(json.dumps(results))
