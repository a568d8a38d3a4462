"""Measures the bytes that the backup writes at 50 events per second, for two programs side by side.

    sudo TIDEGATE=PROGRAM BEFORE=EARLIER_PROGRAM [DURATION=SECONDS] python3 -B benches/costs/backup.py

Both servers have the settings of `tidegate init`, and get the same readings. Every file that appears in a backup counts,
from the first one on. The run ends once the new program's backup has all events of DURATION.
"""

import asyncio
import contextlib
import os
import time

import joined
import rig

RATE = 50
DURATION = int(os.environ.get("DURATION", 3600))


class Site:
    """A server with a backup and one gateway, in a network of their own."""

    def __init__(self, name, program):
        self.name, self.backup = name, os.path.abspath(f"{name}-backup")
        self.host = rig.Host(new=True)
        self.sizes = {}
        os.mkdir(self.backup)
        with self.host:
            self.server = joined.Server(name, program=program)
            self.server.stop()
            config = rig.read(self.server.config)
            rig.write(self.server.config, config.replace("[backup]\n", f'[backup]\ndir = "{self.backup}"\n'))
            self.server.start()
            self.gateway = rig.Http(self.host, self.server.join(f"{name}-gateway").http)

    def count_files(self):
        """A file counts by its inode, so that a rename adds nothing. A tmpfs uses no inode number twice."""
        for folder, _, names in os.walk(self.backup):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    file = os.stat(f"{folder}/{name}")
                    self.sizes[file.st_ino] = file.st_size

    def complete_s(self):
        with self.host:
            return (self.server.get("/v1/status")["backup"]["complete_ms"] or 0) / 1000

    def report(self):
        self.count_files()
        with self.host:
            events = self.server.stored()
        stored, history = (joined.size(f"{self.name}/data/{folder}/**") for folder in ("events", "history"))
        written = sum(self.sizes.values())
        print(f"{self.name}: {events} events in {stored} bytes, history {history}; wrote {written} in {len(self.sizes)} files")
        return written


async def main(now, before):
    started = time.time()
    sent = counted_s = complete_s = 0
    while complete_s < started + DURATION:
        # A busy machine gets more requests at a time, so that the rate holds.
        due = min(int((time.time() - started) * RATE), sent + RATE)
        devices = [number % rig.DEVICES for number in range(sent, due)]
        sent = due
        posts = [(f"/v1/devices/dev-{device:02}/events", rig.reading(device)) for device in devices]
        answers = await asyncio.gather(*(site.gateway.request("POST", *post) for post in posts for site in (now, before)))
        assert all(status == 202 for status, _ in answers), answers
        if time.time() > counted_s + 2:
            counted_s, complete_s = time.time(), now.complete_s()
            now.count_files()
            before.count_files()
        await asyncio.sleep(0.1)
    print(f"{now.report() / before.report():.3f} times the bytes, in {time.time() - started:.0f} s")


programs = {"now": rig.TIDEGATE, "before": os.path.abspath(os.environ["BEFORE"])}
with rig.sandbox():
    asyncio.run(main(*(Site(name, program) for name, program in programs.items())))
