"""Measures the IP bytes per event of `metered` gateways with real sensor values, on the link of link.py.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM DATA=FOLDER python3 -B link_real.py [BATCHES]

Each program runs three gateways with ten devices and one event per second. See sensors.py for DATA. The measurement
leaves out the first batch, and covers the next BATCHES (2), which take a minute each.
"""

import asyncio
import os
import sys
import time

import link
import rig
from joined import Server, until
from sensors import Device

BATCHES = int(sys.argv[1]) if len(sys.argv) > 1 else 2
BEFORE = os.path.abspath(os.environ["BEFORE"])
GATEWAYS = 3
# Events come a little faster than one per second, so that exactly this many fall into each `linger` of 60 s.
BATCH_EVENTS, INTERVAL = 61, 0.992
WARM_UP_EVENTS = 65


async def measure(site, port, first_device):
    """Returns the bytes per event."""
    devices, sender = [Device(first_device + n) for n in range(10)], rig.Mqtt(site.host, port, devices=1)
    await sender.open()
    begin, events = time.monotonic(), BATCHES * BATCH_EVENTS
    for n in range(WARM_UP_EVENTS + events):
        device, number = devices[n % 10], (n + 1).to_bytes(2, "big")
        sender.waiting[number] = link.loop.create_future()
        topic = rig.mqtt_text(f"devices/{device.name}/telemetry")
        sender.writers[0].write(rig.mqtt_packet(0x32, topic + number + device.next().encode()))
        await asyncio.sleep(begin + (n + 1) * INTERVAL - time.monotonic())
    return sum(size for _, size in site.between(begin + WARM_UP_EVENTS * INTERVAL, time.monotonic())) / events


async def main():
    link.loop = asyncio.get_running_loop()
    cloud_fd, server, gateways = link.cloud_network(), Server(name=link.SERVER), []
    for program in (BEFORE, rig.TIDEGATE):
        for n in range(GATEWAYS):
            site = link.Site(cloud_fd)
            with site.host:
                gateways.append((site, server.join(site.name, program, UPLINK_PROFILE="metered").mqtt, 10 * n))
    for site, _, _ in gateways:
        await asyncio.to_thread(until, lambda: "link is up" in rig.read(f"{site.name}.log"))
    # The first reports end the wait of lingering events.
    await asyncio.sleep(5)
    sizes = await asyncio.gather(*(measure(*gateway) for gateway in gateways))
    assert server.stored() == len(gateways) * (BATCHES + 1) * BATCH_EVENTS, f"{server.stored()} events are stored"
    before, now = sum(sizes[:GATEWAYS]) / GATEWAYS, sum(sizes[GATEWAYS:]) / GATEWAYS
    rig.table(["Bytes per event before", "Now", "Ratio", "Target"], [[f"{before:.1f}", f"{now:.1f}", f"{now / before:.3f}", 0.85]])


# A data directory in memory is a problem, which every heartbeat would repeat.
with rig.sandbox(in_memory=False):
    asyncio.run(main())
