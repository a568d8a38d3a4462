#!/usr/bin/env python3
"""Runs the test programs that cargo has built, and ends with the slowest tests and why the failed ones failed.
usage: cargo test --no-run --message-format=json-render-diagnostics ... | deploy/tests.py
"""
import concurrent.futures
import json
import os
import re
import subprocess
import sys

SLOWEST = 10
# End-to-end tests wait for servers more than they work. With more of them at once gateways miss the times that they are given.
END_TO_END_PER_CPU = 2
# Twelve gateways must each confirm a configuration within 5 s, which they miss if other tests take the processors.
ALONE = "hostile_configs::no_hostile_configuration_strands_a_gateway_or_loses_an_event"
# Of a failed test's message; all of it is in its output.
MESSAGE_LINES = 12
DONE = re.compile(r"^test (\S+)(?: - should panic)? \.\.\. (?:ok|FAILED) <([0-9.]+)s>$")


FAILED = re.compile(r"^---- (\S+) stdout ----$")


def messages(lines):
    """Yields what the failed tests said when they panicked, of the output that the test harness repeats at the end."""
    left = 0
    for line in lines:
        if failed := FAILED.match(line):
            yield f"{failed[1]}:"
        elif " panicked at " in line:
            left = MESSAGE_LINES
        elif line.startswith(("stack backtrace:", "note: ")):
            left = 0
        if left:
            left -= 1
            yield f"    {line.rstrip()[:300]}"


def run(name, executable, directory, *filters):
    """Prints the program's output as it comes. Returns its exit code, the seconds of each test, and the failures."""
    threads = os.cpu_count() * (END_TO_END_PER_CPU if name == "end_to_end" else 1)
    # The standard test harness reports times only where unstable options are allowed; this variable allows them.
    environment = os.environ | {"CARGO_MANIFEST_DIR": directory, "RUSTC_BOOTSTRAP": "1"}
    command = [executable, "-Zunstable-options", "--report-time", f"--test-threads={threads}", *filters]
    seconds, failures = {}, None
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace", text=True
    ) as process:
        for line in process.stdout:
            print(line, end="", flush=True)
            if done := DONE.match(line):
                seconds[f"{name} {done[1]}"] = float(done[2])
            if failures is not None:
                failures.append(line)
            elif line == "failures:\n":
                failures = []
    return process.returncode, seconds, list(messages(failures or []))


def main():
    programs = {}
    for line in sys.stdin:
        message = json.loads(line)
        if message["reason"] == "build-finished" and not message["success"]:
            sys.exit("tests.py: cargo could not build the tests, so none is run; its errors are above")
        if message.get("executable") and message["profile"]["test"]:
            programs[message["target"]["name"]] = (message["executable"], os.path.dirname(message["manifest_path"]))
    if not programs:
        sys.exit("tests.py: cargo has built no tests; its messages are above")
    results = {ALONE: run("end_to_end", *programs["end_to_end"], "--exact", ALONE)}
    if not results[ALONE][1]:
        sys.exit(f"tests.py: {ALONE} did not finish; if it was renamed, update ALONE in deploy/tests.py")
    # The end-to-end tests beside the others, which come one program after the other: each uses all processors.
    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        order = sorted(programs, key=lambda name: name != "end_to_end")
        results.update(zip(order, pool.map(lambda name: run(name, *programs[name], "--skip", ALONE), order)))
    seconds = {test: time for _, times, _ in results.values() for test, time in times.items()}
    print(f"The {SLOWEST} slowest of {len(seconds)} tests:")
    for test in sorted(seconds, key=seconds.get, reverse=True)[:SLOWEST]:
        print(f"{seconds[test]:7.1f} s  {test}")
    failed = [name for name, (code, _, _) in results.items() if code]
    for name in failed:
        print(f"why {name} failed:", *results[name][2], sep="\n")
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


main()
