"""Measures the files sink beside an earlier program, ClickHouse and DuckDB: size, exports, history, and a backlog.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM DATA=FOLDER python3 -B store.py [read] [backlog]

Needs the packages duckdb, pyarrow, zstandard and chdb. See sensors.py for DATA. DEVICES (500, at most 1,000), DAYS (3)
and ROUNDS (9) set the size.

Each device sends one event a minute through one of ten gateways, and counts its IDs up. `read` writes these events as
closed logs, and lets each program take them over. All programs write CSV with one row per reading, and the numbers of
rows must agree. The peers keep time, gateway, device and values, but no event ID or sequence number. The processor
time of an export includes the command. `backlog` posts the events to a gateway, and stores them without history.
"""

import contextlib
import glob
import itertools
import json
import os
import random
import resource
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time
import uuid

import duckdb
import pyarrow
import pyarrow.parquet
import zstandard

import rig
from joined import cpu, size, until
from rig import TIDEGATE
from sensors import Device

BEFORE = os.path.abspath(os.environ["BEFORE"])
DEVICES, DAYS, ROUNDS = (int(os.environ.get(*pair)) for pair in (("DEVICES", 500), ("DAYS", 3), ("ROUNDS", 9)))
DAY, MINUTE, FIELD = 86_400_000, 60_000, "temperature"
BEGIN = (int(time.time()) * 1000 // DAY - DAYS) * DAY
LOG_BYTES, FILE_BYTES, OLDER_BYTES = 1 << 20, 128 << 20, 500e9
# The lower numbers are for the imitated older files.
FIRST_LOG = 100_000
# Compaction merges a folder completely 60 s after its last new file.
QUIET_SECONDS = 65

devices = [Device(n) for n in range(DEVICES)]
ONE, FIELDS = devices[DEVICES // 2], sorted({name for device in devices for name, _ in device.fields})
results = []


def iso(ms):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(ms // 1000))


def say(text):
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


def report(name, unit, ours, theirs, other, target=""):
    results.append([f"{name}, {unit}", f"{ours:,.1f}", f"{theirs:,.1f}", other, f"{ours / theirs:.2f}", target])
    say(" | ".join(results[-1]))


def minutes(days):
    """Yields the events of each minute as (device's number, attributes without the ID, data)."""
    dice = random.Random(1)
    phases = sorted((dice.randrange(MINUTE - 20), n) for n in range(DEVICES))
    names = [f'"source":"/devices/{device.name}","type":"reading","subject":"{device.name}"' for device in devices]
    for minute in range(days * 1440):
        start, events = iso(BEGIN + minute * MINUTE)[:17], []
        for phase, n in phases:
            seconds, ms = divmod(phase + int(dice.random() * 20), 1000)
            at = f"{start}{seconds:02}.{ms:03}Z" if ms else f"{start}{seconds:02}Z"
            events.append((n, f'{names[n]},"time":"{at}"', devices[n].next()))
        yield events


class Store:
    """A cloud process with a directory of its own."""

    def __init__(self, program, has_history):
        self.program, self.has_history, self.port = program, has_history, next(rig.ports)
        self.lane = f"{self.port}/events/telemetry"
        self.log, self.numbers, self.compressor = None, itertools.count(FIRST_LOG), zstandard.ZstdCompressor(3)
        os.makedirs(self.lane)

    def commit(self, lines):
        """Appends a frame to the logs, before the start."""
        if not self.log or self.log.tell() > LOG_BYTES:
            self.close_log()
            begun = iso(time.time() * 1000).replace(":", "-")
            self.log = open(f"{self.lane}/{begun}-{next(self.numbers):06}.ndjson.zst", "wb")
        self.log.write(self.compressor.compress(lines))

    def close_log(self):
        if self.log:
            self.log.close()

    def start(self, has_own_broker=True):
        self.close_log()
        sections = {"history": {"enabled": self.has_history}}
        if has_own_broker:
            sections |= {"pulsar": {"service": "embedded"}, "broker": {"listen": f"127.0.0.1:{next(rig.ports)}"}}
        _, self.process = rig.consumer(self.program, broker, self.port, **sections)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def is_converted(self):
        return self.program == BEFORE or not glob.glob(f"{self.lane}/*.zst") + glob.glob(f"{self.lane}/.*.tmp")

    def is_merged(self):
        folders = [glob.glob(f"{self.lane}/date={iso(BEGIN + day * DAY)[:10]}/*.parquet") for day in range(DAYS)]
        newest = max((os.path.getctime(path) for files in folders for path in files), default=0)
        return all(len(files) <= 1 for files in folders) or time.time() - newest > QUIET_SECONDS

    def is_quiet(self):
        before = cpu(self.process)
        time.sleep(0.5)
        return cpu(self.process) - before < 0.01

    def wait_idle(self):
        rig.wait(self.port, "/v1/status", lambda status: status["lanes"][0]["ready"])
        if self.has_history:
            now_ms = time.time() * 1000
            rig.wait(self.port, "/v1/devices?name=none", lambda page: (page["complete_ms"] or 0) > now_ms)
        until(lambda: self.is_converted() and self.is_merged() and self.is_quiet(), 900)

    def export(self, *options):
        """Exports the first day, and returns the processor seconds and the number of rows."""
        with contextlib.suppress(FileNotFoundError):
            os.remove("out.csv")
        options = ["--from", iso(BEGIN), "--to", iso(BEGIN + DAY), "--out", "out.csv", *options]
        before = cpu(self.process) + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        rig.run(self.program, "export", *options, "--config", f"{self.port}.toml", stderr=subprocess.DEVNULL)
        seconds = cpu(self.process) + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
        with open("out.csv", "rb") as file:
            return seconds, file.read().count(b"\n") - 1

    def device_day(self):
        return self.export("--device", ONE.name)

    def field_day(self):
        return self.export("--series", FIELD)

    def chart(self):
        """Draws the single readings of ten minutes of the first day."""
        end, before = BEGIN + DAY // 2, cpu(self.process)
        answer = rig.request(self.port, f"/v1/series?device={ONE.name}&from={iso(end - 10 * MINUTE)}&to={iso(end)}")
        return cpu(self.process) - before, len(json.loads(answer)["series"])

    def rebuild(self):
        self.stop()
        shutil.rmtree(f"{self.port}/data/history")
        self.start()
        self.wait_idle()
        return cpu(self.process), json.loads(rig.request(self.port, "/v1/devices"))["total"]

    def add_older_files(self):
        """Adds sparse files, five to a day. The earlier program gets the rows that its index would have for them."""
        self.stop()
        extents = []
        for number in range(1, int(OLDER_BYTES / FILE_BYTES) + 1):
            at = BEGIN - 800 * DAY + number * DAY // 5
            name = f"{iso(at).replace(':', '-')}-{number:06}"
            if self.program == BEFORE:
                name += ".ndjson.zst"
                extents += [(f"telemetry/{name}", n << 18, n + 1 << 18, at, at + 1) for n in range(FILE_BYTES >> 18)]
            else:
                name = f"date={iso(at)[:10]}/{name}-{number:06}-{number:016x}.parquet"
            os.makedirs(os.path.dirname(f"{self.lane}/{name}"), exist_ok=True)
            with open(f"{self.lane}/{name}", "wb") as file:
                file.truncate(FILE_BYTES)
        if extents:
            with contextlib.closing(sqlite3.connect(f"{self.port}/data/history/history.db")) as database, database:
                database.executemany("insert into extents values (?, ?, ?, ?, ?)", extents)
        self.start()
        self.wait_idle()


def measure(rounds, *works):
    """Runs the works in turns, and returns the median of each in milliseconds. They must find the same number."""
    found = [[work() for work in works] for _ in range(rounds)]
    counts = {count for turn in found for _, count in turn}
    assert len(counts) == 1 and 0 not in counts, found
    return [statistics.median(seconds for seconds, _ in column) * 1000 for column in zip(*found)]


class Peers:
    """ClickHouse and DuckDB, each with one thread and a column for each field."""

    def __init__(self, logs):
        data = ", ".join(f"{name} double" for name in FIELDS)
        types = f"{{time: 'timestamp', gateway: 'varchar', subject: 'varchar', data: 'struct({data})'}}"
        duckdb.sql(f"""create table events as select epoch_ms(time) as time, gateway, subject as device, data.*
            from read_ndjson('{logs}', columns = {types})""")  # fmt: skip
        options = {"use_dictionary": ["gateway", "device", *FIELDS], "column_encoding": {"time": "DELTA_BINARY_PACKED"}}
        options |= {"row_group_size": 16384, "compression": "zstd", "compression_level": 3}
        for day in range(DAYS):
            rows = duckdb.sql(f"from events where (time - {BEGIN}) // {DAY} = {day} order by device, time")
            pyarrow.parquet.write_table(pyarrow.table(rows), f"{day}.parquet", **options)
        duckdb.sql("drop table events; set threads = 1")
        self.duckdb_bytes = size("*.parquet")

        # The import starts threads, which must be in the sandbox's mount namespace.
        from chdb.session import Session

        self.house = Session("clickhouse")
        columns = ", ".join(f"{name} Nullable(Float64) codec(ZSTD(3))" for name in FIELDS)
        self.house.query("set max_threads = 1")
        self.house.query(f"""create table t (time Int64 codec(DoubleDelta, ZSTD(3)), gateway LowCardinality(String),
            device LowCardinality(String), {columns})
            engine MergeTree partition by intDiv(time - {BEGIN}, {DAY}) order by (device, time)""")  # fmt: skip
        names = ", ".join(["time", "gateway", "device", *FIELDS])
        self.house.query(f"insert into t ({names}) select {names} from file('{os.getcwd()}/*.parquet')")
        self.house.query("optimize table t final")
        parts = "select sum(bytes_on_disk) from system.parts where active and table = 't'"
        self.clickhouse_bytes = int(self.house.query(parts, "CSV").bytes())

    def works(self, fields, condition):
        """Returns the exports of ClickHouse and DuckDB for these fields of the first day."""
        columns, rows = ", ".join(fields), f"{condition} and time >= {BEGIN} and time < {BEGIN + DAY}"

        def with_clickhouse():
            select = f"""select fromUnixTimestamp64Milli(time), gateway, device, series, value
                from (select * from t where {rows}) array join {fields} as series, [{columns}] as value
                where value is not null"""
            before, csv = time.process_time(), self.house.query(select, "CSV").bytes()
            return time.process_time() - before, csv.count(b"\n")

        def with_duckdb():
            select = f"select epoch_ms(time) as time, gateway, device, {columns} from '*.parquet' where {rows}"
            before = time.process_time()
            count = duckdb.execute(f"copy (unpivot ({select}) on {columns}) to 'out.csv'").fetchone()[0]
            return time.process_time() - before, count

        return with_clickhouse, with_duckdb


def write_logs(ours, alone, crowded, with_1970):
    """Writes all days to `ours`, and variants of the first day to the others. These have the IDs of gateways."""
    dice, numbers = random.Random(2), [itertools.count(1) for _ in range(10)]
    origins = [f'"gateway":"gw-{n:03}","run":"{dice.getrandbits(64):016x}","lane":"telemetry"' for n in range(10)]
    uuids = [str(uuid.UUID(int=dice.getrandbits(128)))[:24] for _ in range(10)]

    def to_lines(numbered, make_id):
        rest = '"late":false,"datacontenttype":"application/json"'
        return "".join(
            f'{{{origins[gateway]},"seq":{seq},"id":"{make_id(gateway, seq)}",{attributes},{rest},"data":{data}}}\n'
            for gateway, seq, attributes, data in numbered
        ).encode()

    for minute, events in enumerate(minutes(DAYS)):
        numbered = [(n * 10 // DEVICES, next(numbers[n * 10 // DEVICES]), *event) for n, *event in events]
        ours.commit(to_lines(numbered, lambda *_: minute))
        if minute < 1440:
            lines = to_lines(numbered, lambda gateway, seq: f"{uuids[gateway]}{seq:012x}")
            alone.commit(lines)
            # Each name of a gateway or a device has these characters.
            crowded.commit(b"".join(lines.replace(b"-00", b"-%d0" % copy) for copy in range(10)))
            origin = f'"gateway":"gw-old","run":"{"0" * 16}","lane":"telemetry","seq":{minute + 1},"id":"{minute}"'
            names = f'"source":"/old","type":"reading","subject":"old","time":"{iso(minute * MINUTE)}"'
            with_1970.commit(lines + f'{{{origin},{names},"late":false,"data":1}}\n'.encode())
    ours.close_log()


def read():
    events = DEVICES * DAYS * 1440
    ours, before = Store(TIDEGATE, True), Store(BEFORE, True)
    alone, crowded, with_1970 = variants = [Store(TIDEGATE, False) for _ in range(3)]
    write_logs(ours, *variants)
    shutil.copytree(ours.lane, before.lane, dirs_exist_ok=True)
    say(f"{events} events are written")
    for store in [ours, before, *variants]:
        store.start()
    peers = Peers(f"{before.lane}/*.ndjson.zst")
    for store in [ours, before, *variants]:
        store.wait_idle()
    say("all stores are idle")

    name, stored = "Size", size(f"{ours.lane}/*/*.parquet") / events
    report(name, "bytes per event", stored, peers.clickhouse_bytes / events, "ClickHouse", "at most 1.5")
    report(name, "bytes per event", stored, peers.duckdb_bytes / events, "DuckDB")
    report(name, "bytes per event", stored, size(f"{before.lane}/*.zst") / events, "before")
    stored = size(f"{alone.lane}/*/*.parquet") / (DEVICES * 1440)
    name = "Size with the IDs of gateways"
    report(name, "bytes per event", stored, peers.clickhouse_bytes / events, "ClickHouse", "at most 1.5")

    name, works = "One device's day", peers.works([field for field, _ in ONE.fields], f"device = '{ONE.name}'")
    now, earlier, clickhouse, duck = measure(ROUNDS, ours.device_day, before.device_day, *works)
    report(name, "processor ms", now, clickhouse, "ClickHouse", "at most 2")
    report(name, "processor ms", now, duck, "DuckDB")
    report(name, "processor ms", now, earlier, "before")
    plain, *others = measure(3 * ROUNDS, *(store.device_day for store in variants))
    for variant, cost in zip(("ten times the devices", "a device in 1970"), others):
        report(f"{name} with {variant}", "processor ms", cost, plain, "itself without", "at most 1.5")
    for store in variants:
        store.stop()

    name = "One field of all devices for a day"
    now, earlier, clickhouse, duck = measure(3, ours.field_day, before.field_day, *peers.works([FIELD], "true"))
    report(name, "processor ms", now, earlier, "before", "at most 0.3")
    report(name, "processor ms", now, clickhouse, "ClickHouse")
    report(name, "processor ms", now, duck, "DuckDB")
    peers.house.close()

    report("A rebuild of history", "processor ms", *measure(1, ours.rebuild, before.rebuild), "before", "at most 0.3")

    for store, program, rounds, target in ((ours, "", 3 * ROUNDS, "at most 1.5"), (before, ", before", 3, "")):
        questions = {"One device's day": store.device_day, "A chart of ten minutes": store.chart}
        plain = [measure(rounds, work)[0] for work in questions.values()]
        store.add_older_files()
        for (name, work), without in zip(questions.items(), plain):
            name = f"{name} with 500 GB of older files{program}"
            report(name, "processor ms", measure(rounds, work)[0], without, "itself without", target)
        store.stop()


def backlog():
    gateway, events = rig.Gateway("gw", rig.Host(), "gw", broker), DEVICES * DAYS * 1440
    rig.wait(gateway.http, "/v1/status", bool)
    for minute, own in enumerate(minutes(DAYS)):
        batch = (f'{{"specversion":"1.0","id":"{minute}",{attributes},"data":{data}}}' for _, attributes, data in own)
        rig.request(gateway.http, "/v1/events", f"[{','.join(batch)}]")
    rig.wait_stored(broker.http, events)
    until(lambda: Store.is_quiet(broker), 900)
    say(f"{events} events are in the broker")
    broker.leave_only_broker()

    def store_all(program):
        """Returns the seconds until all events are stored, until all are converted, and of the processor."""
        store, begun = Store(program, False), time.monotonic()
        store.start(has_own_broker=False)
        stored = rig.wait_stored(store.port, events)
        while not store.is_converted():
            time.sleep(0.02)
        figures = stored - begun, time.monotonic() - begun, cpu(store.process)
        store.stop()
        shutil.rmtree(str(store.port))
        return figures

    rounds = [(store_all(TIDEGATE), store_all(BEFORE)) for _ in range(3)]
    now, earlier = ([statistics.median(column) for column in zip(*program)] for program in zip(*rounds))
    report("A backlog until it is converted", "events/s", events / now[1], events / earlier[1], "before", "at least 0.9")
    report("A backlog until it is stored", "events/s", events / now[0], events / earlier[0], "before")
    report("A backlog", "processor µs per event", now[2] / events * 1e6, earlier[2] / events * 1e6, "before")


with rig.sandbox():
    broker = rig.Cloud()
    rig.wait(broker.http, "/v1/status", lambda status: status["ready"])
    try:
        for part in sys.argv[1:] or ["read", "backlog"]:
            {"read": read, "backlog": backlog}[part]()
    finally:
        rig.table(["Measurement", "Tidegate", "Beside", "Which is", "Ratio", "Target"], results)
