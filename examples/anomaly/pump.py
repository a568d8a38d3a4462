#!/usr/bin/env python3
"""Simulates the pump of docs/tutorials/models.md, and posts its readings to a gateway.

month    posts 30 healthy days, with one reading a minute, and exits
healthy  posts one reading a second until you stop it, as do the next two
worn     the pump needs more current for its flow, and shakes
rinsing  warm water runs through it, which is unusual but harmless
"""

import argparse
import itertools
import json
import math
import random
import sys
import time
import urllib.request

DEVICE = "pump-7"
MINUTES_A_DAY = 1440


def reading(minute, state="healthy"):
    """Returns the same values for the same arguments. The load follows the day."""
    noise = random.Random(minute).gauss
    load = 0.7 + 0.2 * math.sin(2 * math.pi * minute / MINUTES_A_DAY) + noise(0, 0.02)
    values = {
        "flow": 40 * load + noise(0, 0.4),
        "current": 4 + 8 * load + noise(0, 0.1),
        "vibration": 1.5 + load + noise(0, 0.1),
        "temperature": 35 + 10 * load + noise(0, 0.5),
        "setpoint": 4,
    }
    if state == "worn":
        values["current"] += 1
        values["vibration"] += 0.6
    if state == "rinsing":
        values["temperature"] += 4
    return {series: round(value, 2) for series, value in values.items()}


def post(gateway, readings):
    lines = "\n".join(map(json.dumps, readings)).encode()
    url = f"{gateway}/v1/devices/{DEVICE}/events"
    request = urllib.request.Request(url, lines, {"content-type": "application/x-ndjson"})
    urllib.request.urlopen(request, timeout=60).close()


def post_history(gateway, minutes, end):
    """Posts the healthy readings of these minutes, a minute apart. The last one has the Unix time `end`."""
    readings = [{"time": end + 60 * step, **reading(minute)} for step, minute in enumerate(minutes, 1 - len(minutes))]
    for first in range(0, len(readings), MINUTES_A_DAY):
        post(gateway, readings[first : first + MINUTES_A_DAY])


def run(gateway, state):
    if state == "month":
        post_history(gateway, range(-30 * MINUTES_A_DAY, 0), int(time.time()))
        return
    for minute in itertools.count():
        post(gateway, [reading(minute, state)])
        time.sleep(1)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("state", choices=("month", "healthy", "worn", "rinsing"))
    parser.add_argument("--gateway", default="http://127.0.0.1:8800", metavar="URL", help="default: %(default)s")
    options = parser.parse_args()
    try:
        run(options.gateway, options.state)
    except OSError as error:
        sys.exit(f"cannot post to {options.gateway}: {error}")
    except KeyboardInterrupt:
        pass
