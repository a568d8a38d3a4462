"""Polls 100 Modbus devices with 20 values each second, with a gateway and with Telegraf at the same time.

usage: sudo TIDEGATE=PROGRAM [GATEWAY=PROGRAM] python3 -B benches/costs/modbus.py TELEGRAF [SECONDS]

The gateway writes each poll to its outbox and delivers it to a cloud. Telegraf only appends its lines to a file.
GATEWAY is a program from `scripts/build.sh --edge`, to poll with instead of TIDEGATE.
"""

import asyncio
import contextlib
import os
import random
import statistics
import struct
import sys

import rig

DEVICES, VALUES, WARM_UP_S = 100, 20, 20
GATEWAY = os.path.abspath(os.environ.get("GATEWAY", rig.TIDEGATE))
telegraf, seconds = os.path.abspath(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else 120


async def device(reader, writer):
    with contextlib.suppress(ConnectionError):
        await answer(reader, writer)


async def answer(reader, writer):
    while len(request := await reader.read(12)) == 12:
        transaction, _, _, unit, function, _, count = struct.unpack(">HHHBBHH", request)
        floats = [round(random.gauss(20, 5), 1) for _ in range(count // 2)]
        writer.write(struct.pack(f">HHHBBB{len(floats)}f", transaction, 0, 3 + 2 * count, unit, function, 2 * count, *floats))


def cpu_s(process):
    return sum(map(int, rig.read(f"/proc/{process.pid}/stat").split()[13:15])) / os.sysconf("SC_CLK_TCK")


def memory_mb(process, kind):
    return int(rig.read(f"/proc/{process.pid}/status").split(f"{kind}:")[1].split()[0]) / 1000


def start_gateway(ports):
    gateway = rig.Gateway("gateway", rig.Host(), "data", rig.Cloud())
    gateway.process.kill()
    gateway.process.wait()
    values = ", ".join(f'{{ name = "value{n}", address = {2 * n}, type = "f32" }}' for n in range(VALUES))
    tables = [f'[[modbus]]\nname = "d{port}"\nurl = "tcp://127.0.0.1:{port}"\nvalues = [{values}]\n' for port in ports]
    config = rig.write("polls.toml", rig.read("gateway.toml") + "".join(tables))
    gateway.process = rig.start("gateway", GATEWAY, "edge", "--config", config)
    return gateway


def start_telegraf(ports):
    fields = ", ".join(f'{{ name = "value{n}", address = {2 * n}, type = "FLOAT32" }}' for n in range(VALUES))
    config = '[agent]\ninterval = "1s"\n[[outputs.file]]\nfiles = ["lines"]\n'
    for port in ports:
        config += f'[[inputs.modbus]]\nname = "d{port}"\ncontroller = "tcp://127.0.0.1:{port}"\ntimeout = "1s"\n'
        config += f'configuration_type = "request"\n[[inputs.modbus.request]]\nslave_id = 1\nfields = [{fields}]\n'
    return rig.start("telegraf", telegraf, "--config", rig.write("telegraf.conf", config))


async def main():
    ports = [next(rig.ports) for _ in range(DEVICES)]
    for port in ports:
        await asyncio.start_server(device, "127.0.0.1", port)
    gateway = start_gateway(ports)
    processes = [gateway.process, start_telegraf(ports)]

    async def polls():
        lane = (await gateway.status())["lanes"][0]
        return [lane["last_seq"] - lane["backlog_events"], rig.read("lines").count("value19=")]

    await asyncio.sleep(WARM_UP_S)
    polls_before, cpu_before, samples = await polls(), [*map(cpu_s, processes)], []
    for _ in range(seconds):
        await asyncio.sleep(1)
        samples.append([[memory_mb(process, kind) for process in processes] for kind in ("VmRSS", "RssAnon")])
    rows = {
        "processor time, s": [cpu_s(process) - before for process, before in zip(processes, cpu_before)],
        "polls delivered": [now - before for now, before in zip(await polls(), polls_before)],
        "resident memory, MB": [statistics.median(sample[0][n] for sample in samples) for n in (0, 1)],
        "anonymous memory, MB": [statistics.median(sample[1][n] for sample in samples) for n in (0, 1)],
    }
    print(f"| in {seconds} s | Tidegate | Telegraf | ratio |\n|---|---|---|---|")
    for name, (ours, theirs) in rows.items():
        print(f"| {name} | {ours:.6g} | {theirs:.6g} | {ours / theirs:.2f} |")
    for process in processes:
        process.kill()
    await asyncio.sleep(1)


with rig.sandbox():
    asyncio.run(main())
