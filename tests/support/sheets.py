"""Reads an .xlsx file without a library, and prints {"SHEET": rows} as JSON.

usage: sheets.py FILE

A cell is a number, a text or null. A number with the format of a date is a time, and is printed as text. A formula is an error.
tests/clients/libreoffice.sh reads such files with LibreOffice.
"""

import datetime
import json
import sys
import zipfile
from xml.etree import ElementTree


def value(cell):
    assert cell.find("{*}f") is None
    if cell.get("t") == "inlineStr":
        return "".join(cell.itertext())
    if cell.find("{*}v") is None:
        return None
    number = float(cell.findtext("{*}v"))
    if formats[int(cell.get("s", 0))] not in dates:
        return number
    time = datetime.datetime(1899, 12, 30) + datetime.timedelta(milliseconds=round(number * 86_400_000))
    return time.isoformat(" ", "milliseconds")


book = zipfile.ZipFile(sys.argv[1])
styles = ElementTree.parse(book.open("xl/styles.xml"))
dates = {entry.get("numFmtId") for entry in styles.iterfind(".//{*}numFmt") if "yyyy" in entry.get("formatCode")}
formats = [style.get("numFmtId") for style in styles.find("{*}cellXfs")]
sheets = {}
for number, sheet in enumerate(ElementTree.parse(book.open("xl/workbook.xml")).iterfind(".//{*}sheet"), 1):
    rows = ElementTree.parse(book.open(f"xl/worksheets/sheet{number}.xml")).iterfind(".//{*}row")
    rows = [{cell.get("r").rstrip("0123456789"): value(cell) for cell in row} for row in rows]
    sheets[sheet.get("name")] = [[row.get(column) for column in max(rows, key=len)] for row in rows]
print(json.dumps(sheets))
