"""Measures what it costs a gateway to keep delivered events: flash writes, start time and memory.

    sudo TIDEGATE=PROGRAM python3 -B kept.py [MEBIBYTES]

Two gateways deliver the same events, and one has `keep_delivered = "0s"`. Each has its own ext4 on a loop device. They
first deliver more than their outbox holds (2,048 MiB). Then they restart in turns, with an empty page cache.
"""

import asyncio
import json
import os
import statistics
import sys
import time

import rig
from flash import Card

MEBIBYTES = int(sys.argv[1]) if len(sys.argv) > 1 else 2048
STARTS = 15
EVENT_BYTES = 8192
BATCH = 100


async def drain(gateway):
    while (await gateway.status())["lanes"][0]["backlog_events"]:
        await asyncio.sleep(0.05)


async def fill(gateway):
    sender = rig.Http(gateway.host, gateway.http)
    await sender.open()
    for batch in range(round(1.1 * (MEBIBYTES << 20) / EVENT_BYTES / BATCH)):
        event = {"specversion": "1.0", "source": "filler", "type": "filler", "data": "x" * EVENT_BYTES}
        body = json.dumps([event | {"id": f"{batch}-{n}"} for n in range(BATCH)]).encode()
        status, answer = await sender.request("POST", "/v1/events", body, "application/cloudevents-batch+json")
        assert status == 202, answer
        if batch % 50 == 0:
            await drain(gateway)
    await drain(gateway)


async def bytes_per_event(card, gateway):
    sender = rig.Http(gateway.host, gateway.http)
    await asyncio.sleep(5)
    await rig.load(sender, 10, 2)
    before, _ = await card.counters()
    events = await rig.load(sender, 10, 60)
    return ((await card.counters())[0] - before) / events


def restart(gateway):
    """Returns the seconds until the gateway has accepted an event, and its anonymous memory after that."""
    gateway.process.terminate()
    gateway.process.wait()
    rig.run("umount", gateway.name)
    rig.run("mount", "-o", "loop,noatime", f"{gateway.name}.img", gateway.name)
    begin = time.monotonic()
    gateway.process = rig.start(gateway.name, rig.TIDEGATE, "edge", "--config", f"{gateway.name}.toml")
    event = json.dumps([{"specversion": "1.0", "source": "start", "type": "start", "id": str(begin)}])
    while True:
        try:
            rig.request(gateway.http, "/v1/events", event)
            break
        except OSError:
            assert gateway.process.poll() is None, rig.read(f"{gateway.name}.log")
            time.sleep(0.001)
    seconds = time.monotonic() - begin
    time.sleep(1)
    return seconds, int(rig.read(f"/proc/{gateway.process.pid}/status").split("RssAnon:")[1].split()[0])


async def main():
    host, cloud = rig.Host(), rig.Cloud()
    await host.wait(cloud.http)
    cards, gateways = [Card(), Card()], []
    for card, keep in zip(cards, ["0s", "7d"]):
        outbox = {"max_bytes": f"{MEBIBYTES}MiB", "keep_delivered": keep}
        gateways.append(rig.Gateway(card.name, host, f"{card.name}/data", cloud, outbox=outbox))
    await asyncio.gather(*map(fill, gateways))
    written = await asyncio.gather(*map(bytes_per_event, cards, gateways))
    used = [int(rig.run("du", "-sm", f"{card.name}/data").split()[0]) for card in cards]
    starts = zip(*([restart(gateway) for gateway in gateways] for _ in range(STARTS)))
    seconds, memory = zip(*([statistics.median(column) for column in zip(*of_one)] for of_one in starts))
    rows = {
        "MiB in the data directory": used,
        "Bytes at the device per event, at 10 per second": written,
        "Milliseconds from the start to the first 202": [1000 * value for value in seconds],
        "Anonymous memory after that, KiB": memory,
    }
    rig.table(
        ["", "Without", "With", "Ratio"],
        [[name, round(without), round(kept), f"{kept / without:.2f}"] for name, (without, kept) in rows.items()],
    )
    for card in cards:
        rig.run("umount", "--lazy", card.name)


if __name__ == "__main__":
    with rig.sandbox(in_memory=False):
        asyncio.run(main())
