"""Counts the instructions and the written bytes that an event costs gateway and server, beside an earlier program.

    sudo TIDEGATE=PROGRAM python3 -B instructions.py BEFORE

Needs Valgrind. Both have their defaults and one rule, and 20 devices post one event at a time. A count includes the
work that time alone causes. Keep the machine quiet, because a busy one handles events in larger groups.
"""

import os
import socket
import subprocess
import sys
import time
from pathlib import Path

import joined
import rig

EVENTS = 1500
EVENTS_PER_SECOND = 20
ROUNDS = 2
FIGURES = [
    (f"{part}: {unit} per event", "1.05")
    for part in ("Gateway", "Server")
    for unit in ("instructions", "written bytes")
]


def counted(program: str, name: str) -> str:
    """Returns a script that runs a gateway or a server under Callgrind, and any other command as it is."""
    script = Path(f"{name}.sh").absolute()
    callgrind = "valgrind --quiet --tool=callgrind --trace-children=yes --callgrind-out-file=counts.%p"
    script.write_text(
        f'#!/bin/sh\ncase $1 in cloud | join) exec {callgrind} "{program}" "$@" ;; esac\nexec "{program}" "$@"\n'
    )
    script.chmod(0o755)
    return str(script)


def instructions(pid: int) -> int:
    """Returns those since the last call."""
    rig.run("callgrind_control", "--dump", pid, stderr=subprocess.DEVNULL)
    dump = max(Path().glob(f"counts.{pid}.*"), key=lambda path: int(path.suffix[1:]))
    return next(int(line.split()[1]) for line in dump.read_text().splitlines() if line.startswith("summary:"))


def post(server: joined.Server, port: int, events: int) -> None:
    stored = server.stored()
    begun = time.monotonic()
    with socket.create_connection(("127.0.0.1", port)) as link:
        for number in range(events):
            time.sleep(max(0, begun + number / EVENTS_PER_SECOND - time.monotonic()))
            device = number % rig.DEVICES
            link.sendall(rig.http_post(f"dev-{device:02}", rig.reading(device).decode()))
            rig.http_response(link)
    joined.until(lambda: server.stored() == stored + events)
    server.wait_for_history()


def measure(program: str, name: str) -> list[float]:
    server = joined.Server(name, program=counted(program, name))
    server.cli("alerts", "set", "warm", "--series", "temperature", "--above", "90")
    gateway = server.join(f"{name}-gateway")
    rig.wait(gateway.http, "/v1/status", lambda status: status["alerts"]["rules"] == 1, pause=1)
    post(server, gateway.http, 10 * rig.DEVICES)

    processes = [gateway, server.process]
    for process in processes:
        instructions(process.pid)
    # A dump is written too, so the bytes are read between the dumps.
    before = [joined.written(process) for process in processes]
    post(server, gateway.http, EVENTS)
    written = [joined.written(process) - earlier for process, earlier in zip(processes, before, strict=True)]
    totals = [instructions(gateway.pid), written[0], instructions(server.process.pid), written[1]]
    gateway.terminate()
    gateway.wait()
    server.stop()
    return [total / EVENTS for total in totals]


def main() -> None:
    programs = {"before": os.path.abspath(sys.argv[1]), "now": rig.TIDEGATE}
    rounds: dict[str, list[list[float]]] = {name: [] for name in programs}
    with rig.sandbox(in_memory=False):
        for number, name in rig.turns(list(programs), ROUNDS):
            rounds[name].append(measure(programs[name], f"{name}-{number}"))
    rig.compare(FIGURES, rounds["before"], rounds["now"])


main()
