"""Compares a daily limit and the gateway's own count with the IP bytes on its link, in each fault.

  sudo TIDEGATE=target/release/tidegate python3 -B limit.py

The limit is 1 MiB. Retries are fast, so that most faults use it up within DURATION seconds (180).
"""

import asyncio
import os
import time

import link
from rig import Cloud, Gateway, Host, Mqtt, TIDEGATE, load, ports, run, sandbox, table

LIMIT = 1 << 20
SECONDS = int(os.environ.get("DURATION", 180))


async def measure(cloud, cloud_fd, name, rate, grant, uplink):
    site = link.Site(cloud_fd)
    site.dropping = name == "packets dropped"
    uplink = {**cloud.credentials(site.name, grant), "max_per_day": "1MiB", "retry_max": "10ms", **uplink}
    gateway = Gateway(site.name, site.host, site.name, cloud, uplink=uplink)
    sender = Mqtt(site.host, gateway.mqtt)
    await sender.open()
    await load(sender, rate, SECONDS)
    for listener in sender.listeners:
        listener.cancel()
    status = await gateway.status()
    carried = sum(size for _, size in site.between(0, time.monotonic()))
    counted = status["traffic"]["wire_bytes_today"]
    states = status["lanes"][0]["link"]["state"], status["downlink"]["link"]["state"]
    return [name, carried, f"{carried / LIMIT:.1%}", f"{counted / carried:.1%}", *states]


async def main():
    link.loop = asyncio.get_running_loop()
    cloud_fd = link.cloud_network()
    cloud = Cloud(tls_address=link.SERVER)
    await Host().wait(cloud.http)
    run(TIDEGATE, "keys", "server", "--name", link.SERVER, "--dir", "other")
    run("install", "-m", "600", "secret", "wrong.token")
    cases = [(f"{rate} events/s", rate, True, {}) for rate in (0, 1, 30)] + [
        ("untrusted certificate", 0, True, {"ca_file": "other/ca.pem"}),
        ("wrong token", 0, True, {"token_file": "wrong.token"}),
        ("no permission", 0, False, {}),
        ("packets dropped", 0, True, {}),
        ("port closed", 0, True, {"pulsar": [f"pulsar+ssl://{link.SERVER}:{next(ports)}"]}),
    ]
    rows = await asyncio.gather(*(measure(cloud, cloud_fd, *case) for case in cases))
    table(["Case", "IP bytes", "Of the limit", "Own count / IP bytes", "Lane", "Control link"], rows)


if __name__ == "__main__":
    with sandbox():
        asyncio.run(main())
