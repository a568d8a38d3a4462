"""Reads a lane's folder with DuckDB, Polars, pyarrow and ClickHouse, and prints {"PROGRAM": result} as JSON.

usage: readers.py documented LANE    runs the queries of docs/reference/sinks.md
       readers.py everything LANE    reads all rows as [milliseconds, device, data]
"""

import glob
import json
import pathlib
import re
import sys

import chdb
import duckdb
import polars
import pyarrow
import pyarrow.dataset

PAGE = pathlib.Path(__file__).parents[3] / "docs/reference/sinks.md"
LANE = sys.argv[2]


def documented():
    page = PAGE.read_text().replace("/var/lib/tidegate-cloud/events/telemetry", LANE)
    queries = dict(re.findall(r"```\w+\n(?:--|#) (DuckDB|Polars|pyarrow|ClickHouse)\n(.*?)```", page, re.S))
    names = {}
    exec(queries["Polars"] + queries["pyarrow"], names)
    return {
        "DuckDB": duckdb.sql(queries["DuckDB"]).fetchall()[0][0],
        "Polars": names["mean"],
        "pyarrow": names["table"].num_rows,
        "ClickHouse": float(chdb.query(queries["ClickHouse"]).bytes()),
    }


def rows(table):
    table = pyarrow.table(table)
    times = table["time"].cast(pyarrow.timestamp("ms", "UTC")).cast(pyarrow.int64())
    return sorted(zip(times.to_pylist(), table["device"].to_pylist(), table["data"].to_pylist()))


def everything():
    pattern = f"{LANE}/date=*/*.parquet"
    query = f"select * from file('{pattern}') settings use_hive_partitioning = 0"
    return {
        "DuckDB": rows(duckdb.sql(f"from '{pattern}'")),
        "Polars": rows(polars.read_parquet(pattern, hive_partitioning=True)),
        "pyarrow": rows(pyarrow.dataset.dataset(glob.glob(pattern), partitioning="hive").to_table()),
        "ClickHouse": rows(chdb.query(query, "ArrowTable")),
    }


print(json.dumps({"documented": documented, "everything": everything}[sys.argv[1]]()))
