"""Measures how fast alarms and a push get through a link of 1 Mbit/s, when it is idle and beside a backlog.

  sudo TIDEGATE=target/release/tidegate [BEFORE=earlier/tidegate] python3 -B latency.py

Prints seconds: until Pulsar has confirmed an alarm (median and maximum of 30), and until a push is committed.
"""

import asyncio
import json
import os
import statistics
import time

import link
from recovery import seconds_until
from rig import TIDEGATE, Cloud, Gateway, Host, Http, run, sandbox, table, write

LANES = [{"name": "alarms", "types": ["*.alarm"], "priority": 1}, {"name": "telemetry"}]
BACKLOG_BATCHES = 300  # of 100 events; two minutes on the link


async def post(http, kind, count):
    events = [
        {"specversion": "1.0", "id": os.urandom(8).hex(), "source": "/a", "type": kind, "data": os.urandom(500).hex()}
        for _ in range(count)
    ]
    answer = await http.request("POST", "/v1/events", json.dumps(events).encode(), "application/cloudevents-batch+json")
    assert answer[0] == 202, answer


async def measure(cloud, cloud_fd, program, batches):
    site = link.Site(cloud_fd)
    with site.host:
        run("tc", "qdisc", "add", "dev", "cell", "root", "tbf", "rate", "1mbit", "burst", "4k", "limit", "256k")
    uplink = cloud.credentials(site.name)
    gateway = Gateway(site.name, site.host, site.name, cloud, program=program, uplink=uplink, lane=LANES)
    http, alarms = Http(site.host, gateway.http), []
    for _ in range(batches):
        await post(http, "reading", 100)
    await asyncio.sleep(15)
    for _ in range(30):
        await post(http, "a.alarm", 1)
        alarms.append(await seconds_until(gateway, lambda lane: lane["backlog_events"] == 0, 0.005))
        await asyncio.sleep(0.3)
    document, begin = write(f"{site.name}.pushed.toml", "[http]\nmax_batch = 500\n"), time.monotonic()
    push = await asyncio.create_subprocess_exec(
        TIDEGATE, "config", "push", document, "--sign", "artifact.key", "--gateway", site.name, "--soak", "0s",
        "--config", "cloud.toml", stdout=asyncio.subprocess.DEVNULL,
    )  # fmt: skip
    assert await push.wait() == 0
    while not (status := await gateway.status())["downlink"]["committed"]["number"]:
        await post(http, "a.alarm", 1)  # the trial waits for an event from a device
        await asyncio.sleep(0.1)
    assert not batches or status["lanes"][1]["backlog_events"], "the backlog has drained too early"
    gateway.process.kill()
    return [f"{statistics.median(alarms):.3f} / {max(alarms):.3f}", f"{time.monotonic() - begin:.1f}"]


async def main():
    link.loop = asyncio.get_running_loop()
    cloud_fd = link.cloud_network()
    cloud = Cloud(tls_address=link.SERVER)
    await Host().wait(cloud.http)
    programs = {name: program for name, program in {"tidegate": TIDEGATE, "before": link.BEFORE}.items() if program}
    rows = [
        [name, 100 * batches, *await measure(cloud, cloud_fd, program, batches)]
        for batches in (0, BACKLOG_BATCHES)
        for name, program in programs.items()
    ]
    table(["Program", "Backlog", "Alarm", "Push"], rows)


if __name__ == "__main__":
    with sandbox():
        asyncio.run(main())
