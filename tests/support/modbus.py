"""Runs a real Modbus server behind a relay that spoils some replies, and prints its URL. Ends with its input.

usage: modbus.py (pymodbus | libmodbus) (tcp | rtu | rtu+tcp) DIRECTORY [FAULT ...]

The server is unit 1. The holding registers 0 to 299 hold their address, and 300 and 301 the library's float 21.7. The
input registers hold 1000 more. Every third of the 32 coils is on, and the discrete inputs are their opposite.

Each FAULT spoils one reply, and REPLIES_BETWEEN good ones follow it: "cut", "closed" (TCP only), "twice", "damaged", or
"late:SECONDS,…" with one number for each reply in a row. The relay then prints "done".
"""

import asyncio
import ctypes
import os
import socket
import subprocess
import sys
import threading
import time
import tty
from pathlib import Path

REPLIES_BETWEEN = 22
library, transport, directory, *faults = sys.argv[1:]
is_rtu = transport != "tcp"


def terminal():
    """Returns one end of a new pseudo-terminal, and the path of the other."""
    ours, theirs = os.openpty()
    tty.setraw(theirs)
    return open(ours, "r+b", buffering=0), os.ttyname(theirs)


def start_pymodbus(port):
    from pymodbus.server import ModbusSerialServer, ModbusTcpServer
    from pymodbus.simulator import DataType, SimData, SimDevice

    def registers(values):
        return [SimData(0, values=list(values), datatype=DataType.REGISTERS)]

    def bits(state):
        return [SimData(0, values=[(address % 3 == 0) == state for address in range(32)], datatype=DataType.BITS)]

    holding = registers(range(300)) + [SimData(300, values=21.7, datatype=DataType.FLOAT32)]
    device = SimDevice(1, (bits(True), bits(False), holding, registers(range(1000, 1300))))
    is_ready = threading.Event()

    async def serve():
        server = ModbusSerialServer(device, port=port) if is_rtu else ModbusTcpServer(device, address=("127.0.0.1", port))
        await server.serve_forever(background=True)
        is_ready.set()
        await asyncio.Future()

    threading.Thread(target=asyncio.run, args=(serve(),), daemon=True).start()
    assert is_ready.wait(60)


def start_libmodbus(port):
    program = f"{directory}/modbus-{os.getpid()}"
    subprocess.run(["cc", "-o", program, Path(__file__).with_suffix(".c"), "-lmodbus"], check=True)
    die_with_parent = lambda: ctypes.CDLL(None).prctl(1, 9)  # PR_SET_PDEATHSIG, SIGKILL
    server = subprocess.Popen([program, str(port)], stdout=subprocess.PIPE, preexec_fn=die_with_parent)
    assert server.stdout.readline() == b"ready\n"


def read(stream, count):
    data = b""
    while len(data) < count:
        if not (more := stream.read(count - len(data))):
            raise EOFError
        data += more
    return data


def ask_server(request):
    with turn:
        server.write(request)
        head = read(server, 3 if is_rtu else 6)
        return head + read(server, head[5] if not is_rtu else 2 if head[1] & 0x80 else head[2] + 2)


def schedule():
    for fault in faults:
        yield from [""] * REPLIES_BETWEEN
        kind, _, delays = fault.partition(":")
        yield from (f"{kind}:{seconds}" for seconds in delays.split(","))
    yield from [""] * REPLIES_BETWEEN
    print("done", flush=True)
    while True:
        yield ""


def relay(client):
    """Answers one request after the other, as a device does."""
    try:
        while True:
            request = read(client, 8 if is_rtu else 12)
            if request[0 if is_rtu else 6] != 1:
                continue
            reply = ask_server(request)
            with turn:
                fault, _, seconds = next(next_faults).partition(":")
            time.sleep(float(seconds or 0))
            if fault == "closed":
                break
            damaged = reply[:4] + bytes([reply[4] ^ 1]) + reply[5:]
            client.write({"cut": reply[:-1], "twice": reply * 2, "damaged": damaged}.get(fault, reply))
    except (EOFError, OSError):
        pass
    client.close()


def accept(listener):
    while True:
        with listener.accept()[0] as client:
            threading.Thread(target=relay, args=(client.makefile("rwb", buffering=0),), daemon=True).start()


start = {"pymodbus": start_pymodbus, "libmodbus": start_libmodbus}[library]
turn, next_faults = threading.Lock(), schedule()
if is_rtu:
    server, path = terminal()
    start(path)
else:
    # The bound socket keeps others from the port. Both servers set SO_REUSEADDR too.
    reserved = socket.socket()
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    start(reserved.getsockname()[1])
    server = socket.create_connection(reserved.getsockname()).makefile("rwb", buffering=0)
if transport == "rtu":
    line, path = terminal()
    threading.Thread(target=relay, args=(line,), daemon=True).start()
    print(f"rtu://{path}", flush=True)
else:
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=accept, args=(listener,), daemon=True).start()
    print(f"{transport}://127.0.0.1:{listener.getsockname()[1]}", flush=True)
sys.stdin.read()
os._exit(0)
