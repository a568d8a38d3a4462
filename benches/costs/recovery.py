"""Measures how fast a gateway finds a dead link, and how fast it delivers again once the link is back.

  sudo TIDEGATE=target/release/tidegate [BEFORE=earlier/tidegate] python3 -B recovery.py

Each gateway gets one event per second. The long outage lasts OUTAGE seconds (300). Prints the median and the maximum of
five gateways per case, in seconds.
"""

import asyncio
import os
import random
import statistics
import time

import link
from rig import TIDEGATE, Cloud, Gateway, Host, Mqtt, load, run, sandbox, table

LONG = int(os.environ.get("OUTAGE", 300))
GATEWAYS = 5


async def seconds_until(gateway, condition, poll=0.05):
    begin = time.monotonic()
    while not condition((await gateway.status())["lanes"][0]):
        await asyncio.sleep(poll)
    return time.monotonic() - begin


async def measure(cloud, cloud_fd, program, outage, new_route):
    site = link.Site(cloud_fd)
    gateway = Gateway(site.name, site.host, site.name, cloud, program=program, uplink=cloud.credentials(site.name))
    sender = Mqtt(site.host, gateway.mqtt)
    await sender.open()
    await seconds_until(gateway, lambda lane: lane["link"]["state"] == "up")
    sending = asyncio.create_task(load(sender, 1, 86400))
    await asyncio.sleep(random.uniform(10, 30))
    site.dropping, end = True, time.monotonic() + outage
    found = await seconds_until(gateway, lambda lane: lane["link"]["state"] != "up")
    await asyncio.sleep(end - time.monotonic())
    site.dropping, begin = False, time.monotonic()
    if new_route:
        with site.host:
            run("ip", "route", "add", "default", "dev", "cell")
    while site.last_received < begin:
        await asyncio.sleep(0.01)
    contact = time.monotonic() - begin
    await seconds_until(gateway, lambda lane: lane["backlog_events"] <= 1)
    sending.cancel()
    return found, contact, time.monotonic() - begin


async def main():
    link.loop = asyncio.get_running_loop()
    cloud_fd = link.cloud_network()
    cloud = Cloud(tls_address=link.SERVER)
    await Host().wait(cloud.http)
    programs = {name: program for name, program in {"tidegate": TIDEGATE, "before": link.BEFORE}.items() if program}
    outages = {"30 s": (30, False), f"{LONG} s": (LONG, False), f"{LONG} s, then a new route": (LONG, True)}

    async def case(name, outage):
        runs = [measure(cloud, cloud_fd, programs[name], *outages[outage]) for _ in range(GATEWAYS)]
        columns = zip(*await asyncio.gather(*runs))
        return [name, outage, *(f"{statistics.median(times):.1f} / {max(times):.1f}" for times in columns)]

    rows = await asyncio.gather(*(case(name, outage) for outage in outages for name in programs))
    table(["Program", "Outage", "Dead link found", "Broker reached", "Backlog delivered"], rows)


if __name__ == "__main__":
    with sandbox():
        asyncio.run(main())
