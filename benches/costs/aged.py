"""Measures a server that has a past: its writes, processor time, size, backup and charts.

    sudo TIDEGATE=PROGRAM DATA=FOLDER python3 -B aged.py fleet BEFORE | year | closing | years BEFORE | thousand SIMULATOR

`fleet`     2,000 devices with 17 days, beside the program BEFORE and Debian's victoria-metrics
`year`      200 devices with a year, beside the same with 17 days
`closing`   the rarer jobs, such as closing periods and merging a day's files, per event that they handle
`years`     20 devices with two years: history's size, one more day's backup, and charts, beside BEFORE
`thousand`  1,000 gateways in 1 GB. Their month has an event per device each PAST_HOURS, by default 6. SIMULATOR is
            from `cargo build --release -p tidegate-fleet-simulator`.

Each device sends every 20 s for MINUTES, by default 31, which include two of history's commits. sensors.py describes
DATA. `closing` and `years` need the package faketime, and `thousand` needs the control group `memory`.
"""

import glob
import itertools
import json
import os
import statistics
import subprocess
import sys
import threading
import time

import joined
import rig
import sensors

MINUTE, HOUR, DAY = 60, 3600, 86400
INTERVAL = 20
DURATION = int(float(os.environ.get("MINUTES", 31)) * MINUTE)
GATEWAYS, BATCH = 10, 500
PATIENCE = 2 * HOUR


def iso(seconds):
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def progress(text):
    print(time.strftime("%X"), text, file=sys.stderr, flush=True)


class Site:
    """A server and its gateways, in a network of their own."""

    def __init__(self, name, program=rig.TIDEGATE, gateways=GATEWAYS):
        self.name, self.host, self.events = name, rig.Host(new=True), 0
        with self.host:
            self.server = joined.Server(name, "localhost", program)
            self.gateways = [
                self.server.join(f"gw-{number}", GATEWAY_DATA_DIR=f"{name}-{number}") for number in range(gateways)
            ]
            for gateway in self.gateways:
                rig.wait(gateway.http, "/v1/status", bool)

    def post(self, gateway, readings):
        events = []
        for self.events, (device, at, data) in enumerate(readings, self.events + 1):
            head = f'"specversion":"1.0","id":"{self.events}","source":"/plant","type":"reading"'
            events.append(f'{{{head},"subject":"{device}","time":"{iso(at)}","data":{data}}}')
        with self.host:
            rig.request(self.gateways[gateway].http, "/v1/events", f"[{','.join(events)}]")

    def get(self, path):
        with self.host:
            return self.server.get(path)

    def catch_up(self):
        """Waits until history has all events."""
        joined.until(lambda: self.get("/v1/audit?limit=1")["totals"]["delivered"] >= self.events, PATIENCE)
        # The round that is in progress may have begun before the last event.
        for _ in range(2):
            complete_ms = lambda: self.get("/v1/devices?name=none")["complete_ms"] or 0
            last_ms = complete_ms()
            joined.until(lambda: complete_ms() > last_ms, PATIENCE)

    def settle(self):
        """Waits until the server has worked off what its past has left."""
        self.catch_up()
        # The other threads never rest while 1,000 gateways report.
        used = lambda: sum(joined.cpu_by_thread(self.server.process)[name] for name in ("history", "compaction", "backup"))
        while True:
            before = used()
            time.sleep(15)
            if used() - before < 0.3:
                return

    def restart_with(self, config):
        self.server.stop()
        rig.write(self.server.config, config)
        with self.host:
            self.server.start()

    def start_at_new_time(self):
        """Starts the stopped server, and makes it believe its clock. It would otherwise doubt a jump for a week."""
        for path in glob.glob(f"{self.name}/**/retention-time", recursive=True):
            os.remove(path)
        with self.host:
            self.server.start()

    def costs(self):
        """Returns the bytes written, history's part of them, and the processor µs."""
        process = self.server.process
        return joined.written(process), joined.written_by(process, "history"), joined.cpu(process) * 1e6

    def kept(self):
        return [joined.size(f"{self.name}/data/{folder}/**") / 1e6 for folder in ("history", "events")]


class Peer:
    """VictoriaMetrics, with its defaults and a longer retention."""

    name = "VictoriaMetrics"

    def __init__(self):
        self.port = next(rig.ports)
        options = ["-storageDataPath=peer", "-retentionPeriod=5y", f"-httpListenAddr=127.0.0.1:{self.port}"]
        self.process = rig.start("peer", "victoria-metrics", *options)
        joined.until(lambda: rig.request(self.port, "/health"))

    def post(self, gateway, readings):
        fields = lambda data: data[1:-1].replace('"', "").replace(":", "=")
        lines = (f"reading,gateway=gw-{gateway},device={device} {fields(data)} {at}" for device, at, data in readings)
        rig.request(self.port, "/write?precision=s", "\n".join(lines))

    def settle(self):
        assert json.loads(rig.request(self.port, "/api/v1/series/count"))["data"][0] > 0

    def costs(self):
        return joined.written(self.process), joined.written(self.process), joined.cpu(self.process) * 1e6

    def kept(self):
        return joined.size("peer/**") / 1e6, 0


class Fleet:
    """Devices that are divided evenly between the gateways. Each has its own second within the interval."""

    def __init__(self, devices, gateways=GATEWAYS):
        self.devices = [sensors.Device(number) for number in range(devices)]
        self.each = devices // gateways
        self.gateways = range(gateways)

    def readings(self, gateway, start):
        for number in range(gateway * self.each, (gateway + 1) * self.each):
            yield self.devices[number].name, start + number % INTERVAL, self.devices[number].next()

    def send_past(self, targets, times):
        times = iter(times)
        while some := list(itertools.islice(times, max(1, BATCH // self.each))):
            for gateway in self.gateways:
                readings = [reading for start in some for reading in self.readings(gateway, start)]
                for target in targets:
                    target.post(gateway, readings)

    def send_second(self, targets, second):
        for gateway in self.gateways:
            devices = self.devices[gateway * self.each : (gateway + 1) * self.each][(second + gateway) % INTERVAL :: INTERVAL]
            readings = [(device.name, second, device.next()) for device in devices]
            for target in targets:
                target.post(gateway, readings)

    def send_live(self, targets, seconds):
        """Returns the number of events. Each gateway sends one batch a second."""
        start = int(time.time()) + 1
        for second in range(start, start + seconds):
            time.sleep(max(0, second - time.time()))
            self.send_second(targets, second)
        return seconds * len(self.devices) // INTERVAL


def thin_past(days):
    """Returns one time an hour, and then one a minute for the last five hours."""
    now = int(time.time()) // MINUTE * MINUTE
    return itertools.chain(range(now - days * DAY, now - 5 * HOUR, HOUR), range(now - 5 * HOUR, now, MINUTE))


def measure_live(devices, targets):
    """Prints the costs per event, and the first target's ratio to each other one."""
    for target in targets:
        target.settle()
    kept = [target.kept() for target in targets]
    progress("the past is stored")
    devices.send_live(targets, 2 * INTERVAL)
    begun = [target.costs() for target in targets]
    events = devices.send_live(targets, DURATION)
    columns = []
    for target, first, sizes in zip(targets, begun, kept):
        columns.append([*((now - then) / events for then, now in zip(first, target.costs())), *sizes])
    for target in targets:
        target.settle()
    titles = ["Bytes written per event", "by history", "Processor µs per event", "MB of history", "MB of events"]
    rows = []
    for title, (ours, *others) in zip(titles, zip(*columns)):
        rows.append([title, f"{ours:,.0f}", *(f"{other:,.0f} (ratio {ours / other:.3f})" if other else "" for other in others)])
    rig.table([f"{events:,} events", *(target.name for target in targets)], rows)
    print("Tidegate's MB of anonymous and resident memory, and threads:", joined.memory(targets[0].server.process))


def compare_pages(now, before, device, ranges):
    """Prints the times of charts and of the list of devices. Fails if charts or exports differ."""
    end = int(time.time()) // HOUR * HOUR
    paths = {title: f"/v1/series?device={device}&from={iso(end - days * DAY)}&to={iso(end)}" for title, days in ranges.items()}
    rows = []
    for title, path in {**paths, "The list of devices": "/v1/devices"}.items():
        times_ms, answers = {now: [], before: []}, {}
        for _, site in rig.turns([now, before], 15):
            with site.host:
                begun = time.perf_counter()
                answers[site] = rig.request(joined.API, path)
            times_ms[site].append((time.perf_counter() - begun) * 1000)
        if title in paths:
            new, old = (json.loads(answers[site])["series"] for site in (now, before))
            assert_same([one["name"] for one in new], [one["name"] for one in old])
            assert new[0]["points"]
        new, old = (statistics.median(times_ms[site]) for site in (now, before))
        rows.append([title, f"{times_ms[now][0]:.1f}", f"{new:.1f}", f"{old:.1f}", f"{new / old:.2f}"])
    rig.table(["", "First ms", "Median ms", "before", "ratio"], rows)
    exports = []
    for site in (now, before):
        with site.host:
            exports.append(site.server.cli("export", "--device", device, "--from", iso(end - 10 * DAY), "--to", iso(end)))
    assert exports[0] == exports[1] and exports[0].count("\n") > 200


def assert_same(new, old):
    """Allows for sums that were added in another order."""
    if isinstance(new, (list, tuple)):
        assert len(new) == len(old), (new, old)
        for pair in zip(new, old):
            assert_same(*pair)
    else:
        assert new == old or abs(new - old) <= 1e-9 * abs(old), (new, old)


def fleet(before):
    devices, targets = Fleet(2000), [Site("now"), Site("before", before), Peer()]
    devices.send_past(targets, thin_past(17))
    measure_live(devices, targets)
    compare_pages(*targets[:2], devices.devices[9].name, {"A chart of a day": 1, "A chart of a month": 30})


def year():
    devices, old, young = Fleet(200), Site("year"), Site("17-days")
    times = list(thin_past(365))
    split = times.index(next(thin_past(17)) // HOUR * HOUR + times[0] % HOUR)
    devices.send_past([old], times[:split])
    devices.send_past([old, young], times[split:])
    measure_live(devices, [old, young])


def set_clock(seconds):
    """Sets the wall clock of all programs that have started since the first call."""
    os.replace(rig.write("clock.new", f"{int(seconds - time.time()):+}\n"), "clock")
    os.environ["LD_PRELOAD"] = glob.glob("/usr/lib/*/faketime/libfaketimeMT.so.1")[0]
    os.environ["FAKETIME_TIMESTAMP_FILE"] = os.path.abspath("clock")
    os.environ.update(FAKETIME_CACHE_DURATION="1", FAKETIME_DONT_FAKE_MONOTONIC="1")


def closing():
    """Stores the last six hours before the periods of all levels end, and starts the server again a day later."""
    end = (int(time.time()) // (16 * DAY) + 1) * 16 * DAY
    set_clock(end)
    devices, site = Fleet(2000), Site("now")
    devices.send_past([site], range(end - 6 * HOUR, end, INTERVAL))
    site.settle()
    assert not glob.glob("now/data/history/periods/*")
    site.server.stop()
    set_clock(end + DAY + 3 * HOUR)
    site.start_at_new_time()
    site.settle()
    time.sleep(2 * MINUTE)
    site.settle()
    process = site.server.process
    costs = site.costs()
    # Stopping makes history commit, which is a part of closing.
    process.terminate()
    usage = os.wait4(process.pid, 0)[2]
    last_bytes = usage.ru_oublock * 512 - costs[0]
    costs = costs[0] + last_bytes, costs[1] + last_bytes, (usage.ru_utime + usage.ru_stime) * 1e6
    rig.table(["Bytes written per event", "by history", "Processor µs"], [[f"{cost / site.events:.0f}" for cost in costs]])
    rows = []
    for level in ("minutes", "quarter-hours", "hours"):
        rows.append([level, f"{joined.size(f'now/data/history/periods/{level}-*') / site.events:.1f}"])
    rig.table(["Files", "Bytes kept per event"], [*rows, ["events", f"{site.kept()[1] * 1e6 / site.events:.1f}"]])


def back_up(site):
    """Runs the server with a backup until that is complete. Returns the MB of the new files."""
    folder = os.path.abspath(f"{site.name}-backup")
    os.makedirs(folder, exist_ok=True)
    files = lambda: set(filter(os.path.isfile, glob.glob(f"{folder}/**", recursive=True)))
    config, known = rig.read(site.server.config), files()
    site.restart_with(config.replace("[backup]\n", f'[backup]\ndir = "{folder}"\n'))
    joined.until(lambda: site.get("/v1/status")["backup"]["complete_ms"], PATIENCE)
    site.settle()
    site.restart_with(config)
    return sum(map(os.path.getsize, files() - known)) / 1e6


def years(before):
    end = int(time.time()) // HOUR * HOUR
    set_clock(end - DAY)
    devices, sites = Fleet(20, gateways=1), [Site("now", gateways=1), Site("before", before, gateways=1)]
    devices.send_past(sites, range(end - 731 * DAY, end - DAY, HOUR // 3))
    figures = []
    for site in sites:
        site.settle()
        figures.append([back_up(site), *site.kept()])
        site.server.stop()
    set_clock(end)
    time.sleep(3)
    for site in sites:
        site.start_at_new_time()
    devices.send_past(sites, range(end - DAY, end, HOUR // 3))
    for site, own in zip(sites, figures):
        site.settle()
        own.append(back_up(site))
    titles = ["First backup", "History", "Events", "One more day in the backup"]
    rows = [[title, f"{new:.1f}", f"{old:.1f}", f"{new / old:.3f}"] for title, new, old in zip(titles, *figures)]
    rig.table(["MB", "Now", "Before", "Ratio"], rows)
    for site in sites:
        site.settle()
    ranges = {"A chart of a day": 1, "A chart of a month": 30, "A chart of two years": 730}
    compare_pages(*sites, devices.devices[9].name, ranges)


class SimulatedSite(Site):
    """A server with 1 GB of memory, which includes its page cache, and simulated gateways."""

    def __init__(self, simulator, gateways):
        super().__init__("now", gateways=0)
        is_v1 = os.path.isdir("/sys/fs/cgroup/memory")
        self.group = f"/sys/fs/cgroup/{'memory/' * is_v1}tidegate-{os.getpid()}"
        os.mkdir(self.group)
        rig.at_exit.callback(self.remove_group)
        rig.write(f"{self.group}/{'memory.limit_in_bytes' if is_v1 else 'memory.max'}", str(10**9))
        self.confine()
        settings = {"join_token": self.server.token, "ca_file": "now/cloud/ca.pem", "api_port": 6651}
        settings |= {"brokers": ["pulsar+ssl://localhost:6651"], "tenant": "tidegate", "lane": "telemetry", "partitions": 4}
        settings |= {"events_per_minute": 0, "per_connection": 1, "shared_token": ""}
        with self.host:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            self.simulator = subprocess.Popen([simulator, json.dumps(settings)], **pipes)
        rig.children.append(self.simulator)
        self.order(f"join {gateways}")
        self.order(f"start {gateways}")
        joined.until(lambda: self.order("count")["connected"] == gateways)

    def confine(self):
        rig.write(f"{self.group}/cgroup.procs", str(self.server.process.pid))

    def remove_group(self):
        self.server.process.kill()
        self.server.process.wait()
        os.rmdir(self.group)

    def order(self, command):
        print(command, file=self.simulator.stdin, flush=True)
        return json.loads(self.simulator.stdout.readline())

    def post(self, gateway, readings):
        lines = [f"event {gateway} {device} {iso(at)} {data}\n" for device, at, data in readings]
        self.simulator.stdin.writelines(lines)
        self.simulator.stdin.flush()
        self.events += len(lines)
        self.last_sent = readings[-1][:2]

    def delay_of_chart(self):
        """Returns the seconds from the time of the last event that was sent, until a day's chart has it."""
        device, at = self.last_sent
        has_it = lambda page: any(value["at_ms"] >= at * 1000 for item in page["items"] for value in item["series"])
        joined.until(lambda: has_it(self.get(f"/v1/devices?name={device}")), PATIENCE)
        chart = self.get(f"/v1/series?device={device}&from={iso(at // HOUR * HOUR - DAY)}")
        assert chart["series"][0]["points"][-1][0] > (at - 15 * MINUTE) * 1000
        return time.time() - at


def thousand(simulator):
    gateways, past_interval = int(os.environ.get("GATEWAYS", 1000)), int(os.environ.get("PAST_HOURS", 6)) * HOUR
    devices, site = Fleet(20 * gateways, gateways), SimulatedSite(simulator, gateways)
    now = int(time.time())
    progress("the gateways have joined")
    for day in range(now - 30 * DAY, now, DAY):
        devices.send_past([site], range(day, day + DAY, past_interval))
    site.settle()
    progress(f"the past is stored: {site.events:,} events, MB of history and events {site.kept()}")

    def keep_sending():
        for second in itertools.count(int(time.time()) + 1):
            for gateway in devices.gateways:
                time.sleep(max(0, second + gateway / gateways - time.time()))
                if is_over.is_set():
                    return
                device = devices.devices[gateway * devices.each + second % INTERVAL]
                site.post(gateway, [(device.name, second, device.next())])

    is_over, sender = threading.Event(), threading.Thread(target=keep_sending, daemon=True)
    sender.start()
    time.sleep(2)
    begun, first_events, first_costs, delays, memory = time.monotonic(), site.events, site.costs(), [], []
    while time.monotonic() < begun + DURATION:
        delays.append(site.delay_of_chart())
        memory.append(joined.memory(site.server.process)[0])
        if delays[-1] > 5 or len(delays) % 60 == 0:
            progress(f"a chart is {delays[-1]:.1f} s behind, with {memory[-1]} MB")
        time.sleep(1)
    events, seconds = site.events - first_events, time.monotonic() - begun
    costs = [f"{(now - then) / events:,.0f}" for then, now in zip(first_costs, site.costs())]
    row = [f"{events / seconds:.0f}", f"{statistics.median(delays):.1f}", f"{max(delays):.1f}", max(memory), *costs]
    head = ["Events/s", "Median delay, s", "Longest", "Anonymous MB", "Bytes written per event", "by history", "Processor µs"]
    rig.table(head, [row])

    # The worst moment for a kill is shortly before history's next commit.
    since_commit = lambda: time.time() - os.path.getmtime("now/data/history/history.db")
    if DURATION > 15 * MINUTE:
        joined.until(lambda: since_commit() > 14 * MINUTE, 15 * MINUTE)
    lost, killed = since_commit(), time.monotonic()
    site.server.process.kill()
    site.server.process.wait()
    with site.host:
        site.server.start()
    site.confine()
    while site.delay_of_chart() > 10:
        pass
    print(f"Killed {lost:.0f} s after a commit, and caught up in {time.monotonic() - killed:.0f} s")
    is_over.set()
    sender.join()
    site.catch_up()
    totals = site.get("/v1/audit?limit=1")["totals"]
    assert (totals["delivered"], totals["missing"]) == (site.events, 0), (totals, site.events)


parts = {"fleet": fleet, "year": year, "closing": closing, "years": years, "thousand": thousand}
programs = list(map(os.path.abspath, sys.argv[2:]))
with rig.sandbox(in_memory=False):
    parts[sys.argv[1]](*programs)
