"""Measures what alert rules cost a gateway, and how soon an episode reaches a local MQTT client.

    sudo TIDEGATE=PROGRAM [BEFORE=EARLIER_PROGRAM] [SERVER=FULL_PROGRAM] python3 -B rules.py cost | wear | latency

`cost` runs gateways with and without rules side by side, for DURATION seconds (660, which includes one save).
`wear` sends one event per second for as long, with and without an alert that starts or ends every 15 s. It compares
the bytes at the block device with those that the gateway reports.
`latency` runs without a link, on this machine's disk and on a simulated slow card (slow_sync.c).
"""

import asyncio
import itertools
import json
import os
import random
import sys
import time

from flash import Card
from rig import DEVICES, TIDEGATE, Cloud, Gateway, Host, Http
from rig import mqtt_packet, mqtt_text, ports, run, sandbox, table, usage

SECONDS = int(os.environ.get("DURATION", 660))
BEFORE = os.environ.get("BEFORE") and os.path.abspath(os.environ["BEFORE"])
SLOW_SYNC = os.path.join(os.path.dirname(os.path.abspath(__file__)), "slow_sync.c")
EVENTS_PER_SECOND = 10
SERIES = 1000
TRANSITIONS = 1000
DOOR_SECONDS = 15


def rules():
    """Returns 100 rules. Each series is watched by nine for its value, and by one for its silence."""
    tables = []
    for digit, n in itertools.product(range(10), range(10)):
        keys = {"above": 100 + n, "hysteresis": 1, "for": "1min"} if n else {"when": "silent"}
        tables.append({"name": f"rule-{digit}-{n}", "device": "dev-*", "series": f"*{digit}", **keys})
    return tables


async def post(sender, device, data):
    status, body = await sender.request("POST", f"/v1/devices/{device}/events", json.dumps(data).encode())
    assert status == 202, body


async def load(sender, devices, seconds):
    """Sends values within the limits, from the devices in turn. Every gateway gets the same ones."""
    dice, begin = random.Random(1), time.monotonic()
    for n in range(EVENTS_PER_SECOND * seconds):
        await asyncio.sleep(begin + n / EVENTS_PER_SECOND - time.monotonic())
        await post(sender, f"dev-{n % devices}", {f"s{s}": round(dice.gauss(20, 5), 2) for s in range(SERIES // devices)})


async def measure_cost(host, gateway, card, devices, offset):
    async def counters():
        return usage(gateway.process)[0], (await card.counters())[0], (await gateway.status())["traffic"]["wire_bytes"]

    sender = Http(host, gateway.http)
    await sender.open()
    await asyncio.sleep(offset)
    await load(sender, devices, 30)
    before = await counters()
    await load(sender, devices, SECONDS)
    return [after - earlier for after, earlier in zip(await counters(), before)]


async def cost(host, cloud):
    variants = [("no rules", TIDEGATE, []), ("100 rules", TIDEGATE, rules())] + [("before", BEFORE, [])] * bool(BEFORE)
    cases = []
    for devices, (name, program, alert) in itertools.product((100, 10), variants):
        card = Card()
        cases.append((devices, name, Gateway(card.name, host, f"{card.name}/data", cloud, None, program, alert=alert), card))
    # The offsets keep the gateways from working at the same moment.
    offsets = [n / len(cases) / EVENTS_PER_SECOND for n in range(len(cases))]
    work = [measure_cost(host, gateway, card, devices, at) for (devices, _, gateway, card), at in zip(cases, offsets)]
    rows, base = [], {}
    for (devices, name, *_), figures in zip(cases, await asyncio.gather(*work)):
        each = [figure / SECONDS / EVENTS_PER_SECOND for figure in figures]
        ratios = [f"{figure / first:.3f}" for figure, first in zip(each, base.setdefault(devices, each))]
        rows.append([devices, name, round(each[0] * 1e6), round(each[1]), round(each[2], 1), *ratios])
    table(["Devices", "Gateway", "CPU µs/event", "Flash bytes", "Link bytes", "CPU ratio", "Flash", "Link"], rows)


async def measure_wear(host, gateway, card, is_busy):
    """Returns the bytes that reach the device, those that the gateway reports, and the number of transitions."""

    async def counters():
        written = (await card.counters())[0]
        status = await gateway.status()
        transitions = sum(lane["last_seq"] for lane in status["lanes"] if lane["name"] == "episodes")
        return written, status["wear"]["written_bytes"], transitions

    sender = Http(host, gateway.http)
    await sender.open()
    for device in range(DEVICES):
        await sender.send(device)
    for is_open in is_busy, False:  # the first episode creates its lane
        await post(sender, "door", {"open": is_open})
        await asyncio.sleep(4)
    before, begin = await counters(), time.monotonic()
    for n in range(SECONDS):
        if n % DOOR_SECONDS:
            await sender.send(n % DEVICES)
        else:
            await post(sender, "door", {"open": is_busy and n % (2 * DOOR_SECONDS) == 0})
        await asyncio.sleep(begin + n + 1 - time.monotonic())
    return [after - earlier for after, earlier in zip(await counters(), before)]


async def wear(host, cloud):
    alert = [{"name": "door", "series": "open", "equals": "true", "topic": "siren"}]
    programs = [("now", TIDEGATE)] + [("before", BEFORE)] * bool(BEFORE)
    names, work = [], []
    for (name, program), is_busy in itertools.product(programs, (False, True)):
        card = Card()
        gateway = Gateway(card.name, host, f"{card.name}/data", cloud, None, program, alert=alert)
        names.append(name)
        work.append(measure_wear(host, gateway, card, is_busy))
    rows, quiet = [], {}
    for name, (written, reported, transitions) in zip(names, await asyncio.gather(*work)):
        ratios = [f"{written / quiet.setdefault(name, written):.2f}", f"{reported / written:.2f}"]
        rows.append([name, transitions, round(written / SECONDS * 86400 / 1e6), *ratios])
    table(["Program", "Transitions", "MB/day", "Times without (target 1.3)", "Reported/measured"], rows)


async def read_packet(reader):
    await reader.readexactly(1)
    size = 0
    for shift in itertools.count(0, 7):
        (byte,) = await reader.readexactly(1)
        size |= (byte & 127) << shift
        if byte < 128:
            return await reader.readexactly(size)


async def measure_latency(host, gateway):
    """Returns the sorted times from each acknowledgment to its message, beside the load of `cost`."""
    reader, writer = await host.connect(gateway.mqtt)
    writer.write(mqtt_packet(0x10, mqtt_text("MQTT") + bytes([4, 2, 0, 0]) + mqtt_text("panel")))
    writer.write(mqtt_packet(0x82, b"\0\1" + mqtt_text("$SYS/tidegate/alerts/#") + b"\0"))
    await read_packet(reader)
    await read_packet(reader)
    background = asyncio.create_task(load(Http(host, gateway.http), 100, 3600))
    sender, times = Http(host, gateway.http), []
    for n in range(TRANSITIONS):
        await asyncio.sleep(random.uniform(0, 0.05))
        await post(sender, "freezer", {"temp": -20 if n % 2 else -5})
        acknowledged = time.monotonic()
        assert (b"resolved" if n % 2 else b"firing") in await asyncio.wait_for(read_packet(reader), 60)
        times.append(time.monotonic() - acknowledged)
    background.cancel()
    return sorted(times)


async def latency(host, cloud):
    run("gcc", "-shared", "-fPIC", SLOW_SYNC, "-o", "slow_sync.so")
    alert = [*rules(), {"name": "warm", "series": "temp", "above": -15}]
    uplink, rows = {"pulsar": [f"pulsar://127.0.0.1:{next(ports)}"]}, []
    for name, env in ("disk", None), ("slow-card", {"LD_PRELOAD": os.path.abspath("slow_sync.so")}):
        gateway = Gateway(name, host, name, cloud, env, alert=alert, uplink=uplink)
        times = await measure_latency(host, gateway)
        gateway.process.kill()
        rows.append([name, *(f"{1000 * times[round(share * (len(times) - 1))]:.1f}" for share in (0.5, 0.99, 1))])
    table([f"{TRANSITIONS} transitions", "Median ms", "p99", "Maximum"], rows)


async def main(measure):
    host, cloud = Host(), Cloud()
    await host.wait(cloud.http)
    await measure(host, cloud)


if __name__ == "__main__":
    chosen = {"cost": cost, "wear": wear, "latency": latency}.get(sys.argv[-1]) or sys.exit(__doc__)
    with sandbox(in_memory=chosen is not latency):
        asyncio.run(main(chosen))
