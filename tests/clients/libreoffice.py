"""The events of libreoffice.sh, and the comparison of what LibreOffice has read with the CSV exports.

usage: libreoffice.py events
       libreoffice.py compare LOCALE    compares LOCALE/NAME.fods with NAME.csv
"""

import csv
import json
import sys
from collections import Counter
from datetime import datetime, timedelta, timezone
from xml.etree import ElementTree
from zoneinfo import ZoneInfo

BERLIN = ZoneInfo("Europe/Berlin")
NUMBERS = [1.234, -18.5, 1234.5, 0.000123, 1.1, 12.12, 123456789.125, 0]
TEXTS = ["=1+1", "@SUM(A1)", "12e4", "1,5", "1.2.2026", "<b>&ü"]
OFFICE = "{urn:oasis:names:tc:opendocument:xmlns:office:1.0}"
TABLE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"


def events():
    today = datetime.now(timezone.utc).replace(hour=0, minute=0, second=0, microsecond=0)
    days = [today - timedelta(days=ago) for ago in range(2, 370)]
    changes = [day for day in days if day.astimezone(BERLIN).dst() != (day + timedelta(days=1)).astimezone(BERLIN).dst()]
    times = [day + timedelta(minutes=20 * n - 120, milliseconds=n) for day in sorted(changes) for n in range(18)]
    for n, time in enumerate(times):
        for shift, device in enumerate(["freezer-1", "freezer-2"]):
            yield device, time, {"t": NUMBERS[(n + shift) % len(NUMBERS)], "note": TEXTS[n % len(TEXTS)]}
    yield "last", today, 1


def read_cells(row):
    """Yields the value of each cell, and the text that LibreOffice shows for it."""
    for cell in row:
        assert cell.get(f"{TABLE}formula") is None
        shown = "".join("".join(line.itertext()) for line in cell)
        kind = cell.get(f"{OFFICE}value-type")
        if kind == "float":
            value = float(cell.get(f"{OFFICE}value"))
        elif kind == "date":
            value = datetime.fromisoformat(shown.replace(",", "."))
            assert abs(value - datetime.fromisoformat(cell.get(f"{OFFICE}date-value"))) < timedelta(milliseconds=10)
        else:
            value = shown or None
        # A row can end with thousands of empty cells.
        yield from [(value, shown)] * min(int(cell.get(f"{TABLE}number-columns-repeated", 1)), 20)


def read_sheets(path, shown_numbers):
    """Yields the sheet, the time, the column's title and the value of each filled cell."""
    for sheet in ElementTree.parse(path).iter(f"{TABLE}table"):
        if sheet.get(f"{TABLE}name") in ("Summary", "Alarms"):
            continue
        heading, *rows = [list(read_cells(row)) for row in sheet.iter(f"{TABLE}table-row")]
        for (time, _), (offset, _), _, *cells in (row for row in rows if row[0][0]):
            instant = datetime.fromisoformat(time.isoformat() + offset)
            assert instant.astimezone(BERLIN).replace(tzinfo=None) == time
            for (title, _), (value, shown) in zip(heading[3:], cells):
                if value is not None:
                    shown_numbers[value] = shown
                    yield sheet.get(f"{TABLE}name"), instant, title, value


def read_export(path):
    for row in csv.DictReader(open(path, encoding="utf-8")):
        title = f"{row['gateway']} / {row['device']} / {row['series']}"
        if "time" in row:
            value = float(row["value"]) if row["value"] else row["text"].removeprefix("'")
            yield "Readings", datetime.fromisoformat(row["time"]), title, value
        elif row["count"] != "0":
            for sheet, column in [("Values", "mean"), ("Minimum", "min"), ("Maximum", "max")]:
                yield sheet, datetime.fromisoformat(row["start"]), title.split(" / ", 1)[1], float(row[column])


def compare(locale):
    shown_numbers = {}
    for name in ["readings", "1h", "1d"]:
        found = list(read_sheets(f"{locale}/{name}.fods", shown_numbers))
        wanted = list(read_export(f"{name}.csv"))
        if name == "readings":
            assert wanted and Counter(found) == Counter(wanted), f"only in one of the files: {set(found) ^ set(wanted)}"
        else:
            # A record also has states, and rounds its means.
            found = sorted(cell for cell in found if not isinstance(cell[3], str))
            assert wanted and len(found) == len(wanted), f"{name}: {len(found)} numbers instead of {len(wanted)}"
            for cell, step in zip(found, sorted(wanted)):
                tolerance = 0.00501 if cell[0] == "Values" else 0
                assert cell[:3] == step[:3] and abs(cell[3] - step[3]) <= tolerance, f"{name}: {cell} is not {step}"
        print(f"ok: {locale}: {len(found)} values of {name}.xlsx match the export")
    assert shown_numbers[1.234] == {"de-DE": "1,234", "en-US": "1.234"}[locale], "the locale is not in effect"


if sys.argv[1] == "events":
    head = {"specversion": "1.0", "source": "/test", "type": "reading"}
    batch = [
        head | {"id": str(n), "subject": device, "time": time.isoformat(), "data": data}
        for n, (device, time, data) in enumerate(events())
    ]
    print(json.dumps(batch))
else:
    compare(sys.argv[2])
