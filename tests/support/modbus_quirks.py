"""Plays a Modbus device with a quirk that real ones have, and prints its URL. Ends with its input.

usage: modbus_quirks.py (tcp | rtu+tcp) QUIRK

Every register holds its address, for every unit. The quirks:

none           Behaves well.
late-bridge    Holds two of three replies for the address 230 back, and sends each before the next reply, on any
               connection.
converter      Serves one request at a time, and waits 1 s for the dead unit 4. Prints "dead" each time.
deaf-start     Ignores the first second of a connection. Prints "ignored" or "answered" for the first request.
swapped-id     Swaps the bytes of the transaction ID.
fixed-id       Always answers with the transaction ID 0xFFFF.
other-unit     Answers as unit 7.
short-reads    Is silent above five registers.
echo           Sends the request back before the reply.
only-echo      Sends the request back, and no reply.
repeats        Answers in 100 ms, and repeats every seventh reply 60 ms later.
second-master  Answers in 100 ms. Before two of eleven answers, it spends as long on a reply with 777 for another master.
glued          Sends a reply with 777 in one piece with every fifth answer.
moving-factor  Has 2500 at address 10, with its factor at 116. The factor changes with every request.
sunspec        Is the test device of pysunspec2, with model 701 once per unit: as it is, at night, and with random raw
               values. Prints a JSON line with the model's points, and what pysunspec2 reads from each unit.
"""

import contextlib
import itertools
import json
import os
import random
import socket
import struct
import sys
import threading
import time
from pathlib import Path

transport, quirk = sys.argv[1:]
is_rtu = transport != "tcp"
bus, held, requests, images = threading.Lock(), [], 0, {}
is_late = itertools.cycle([True, True, False])
SUNSPEC_START, SUNSPEC_UNITS = 40000, range(1, 13)


def frame(transaction, body):
    if not is_rtu:
        return transaction + struct.pack(">HH", 0, len(body)) + body
    from pymodbus.framer import FramerRTU

    return body + FramerRTU.compute_CRC(body).to_bytes(2, "big")


def registers(unit, address, count):
    if quirk == "sunspec":
        return images[unit][2 * (address - SUNSPEC_START) :][: 2 * count]
    moving = [{10: 2500, 116: 0}, {10: 25000, 116: 0xFFFF}][requests % 2]
    special = moving if quirk == "moving-factor" else {}
    return b"".join(struct.pack(">H", special.get(at, at)) for at in range(address, address + count))


def answer(client, request):
    global requests
    requests += 1
    transaction = {"swapped-id": request[1::-1], "fixed-id": b"\xff\xff"}.get(quirk, request[:2])
    unit, function, address, count = struct.unpack(">BBHH", request[:6] if is_rtu else request[6:])
    if quirk == "converter" and unit == 4:
        print("dead", flush=True)
        time.sleep(1)
        return b""
    if quirk == "short-reads" and count > 5:
        return b""
    data = registers(unit, address, count)
    reply = frame(transaction, bytes([7 if quirk == "other-unit" else unit, function, len(data)]) + data)
    if quirk in ("repeats", "second-master", "glued"):
        foreign = frame(transaction, bytes([unit, function, len(data)]) + struct.pack(">H", 777) * count)
        if quirk == "glued":
            return reply if requests % 5 else foreign + reply
        time.sleep(0.1)
        if quirk == "repeats" and requests % 7 == 0:
            client.sendall(reply)
            time.sleep(0.06)
        if quirk == "second-master" and requests % 11 in (0, 5):
            client.sendall(foreign)
            time.sleep(0.1)
    if quirk == "late-bridge":
        earlier = held.pop() if held else b""
        if address == 230 and next(is_late):
            held.append(reply)
            return earlier
        return earlier + reply
    return {"echo": request + reply, "only-echo": request}.get(quirk, reply)


def serve(client):
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connected_at, is_first = time.monotonic(), True
    with client, contextlib.suppress(OSError):
        while request := client.recv(8 if is_rtu else 12, socket.MSG_WAITALL):
            is_deaf = quirk == "deaf-start" and time.monotonic() < connected_at + 1
            if quirk == "deaf-start" and is_first:
                print("ignored" if is_deaf else "answered", flush=True)
            is_first = False
            if not is_deaf:
                with bus:
                    client.sendall(answer(client, request))


def accept():
    while True:
        threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()


def fill_sunspec(unit):
    import sunspec2
    from sunspec2.file.client import FileClientDevice

    device = FileClientDevice(str(Path(sunspec2.__file__).parent / "tests/test_data/device_1547.json"))
    device.scan()
    model, draw = device.models[701][0], random.Random(unit)
    for name, point in list(model.points.items())[2:] if unit > 1 else []:
        kind, bits = point.pdef["type"], 16 * point.len
        if kind == "sunssf":
            point.value = None if unit > 2 and draw.random() < 0.2 else draw.randint(-4, 3)
        elif kind != "string":
            # pysunspec2 computes with floats, which are exact up to 2**53.
            raw = draw.getrandbits(min(bits, 40)) - (1 << bits - 1 if kind.startswith("int") else 0)
            point.value = None if unit == 2 or draw.random() < 0.2 else raw
    images[unit] = b"SunS" + device.models[1][0].get_mb() + model.get_mb() + b"\xff\xff\0\0"


def read_sunspec(unit):
    from sunspec2.modbus.client import SunSpecModbusClientDeviceTCP

    device = SunSpecModbusClientDeviceTCP(slave_id=unit, ipaddr="127.0.0.1", ipport=port, timeout=60)
    device.scan()
    model = device.models[701][0]
    model.read()
    points, values = [], {}
    for name, point in model.points.items():
        if point.pdef["type"] not in ("sunssf", "string"):
            factor = model.points.get(point.sf)
            kind = ("i" if point.pdef["type"].startswith("int") else "u") + str(16 * point.len)
            keys = f"scale_register = {model.model_addr + factor.offset}" if factor else "no_value = [-1]"
            points.append(f'{{ name = "{name}", address = {model.model_addr + point.offset}, type = "{kind}", {keys} }}')
            values[name] = None if factor and factor.value is None else point.cvalue
    return points, values


listener = socket.create_server(("127.0.0.1", 0))
port = listener.getsockname()[1]
frame(b"", b"")  # imports before the first request
threading.Thread(target=accept, daemon=True).start()
print(f"{transport}://127.0.0.1:{port}", flush=True)
if quirk == "sunspec":
    for unit in SUNSPEC_UNITS:
        fill_sunspec(unit)
    reads = [read_sunspec(unit) for unit in SUNSPEC_UNITS]
    print(json.dumps({"points": ", ".join(reads[0][0]), "units": [values for _, values in reads]}), flush=True)
sys.stdin.read()
os._exit(0)
