#!/usr/bin/env python3
"""Runs the test programs that cargo has built, and ends with the slowest tests and why the failed ones failed.
usage: cargo test --no-run --message-format=json-render-diagnostics ... | deploy/tests.py [PULSAR_VERSION...]
The tests in ON_EACH_PULSAR run again on each PULSAR_VERSION.
TIDEGATE_TEST_BESIDE is a shell command that runs meanwhile, at low priority, and must succeed too.
"""
import concurrent.futures
import json
import os
import random
import re
import subprocess
import sys
import tempfile
import time

SLOWEST = 10
# End-to-end tests wait for servers more than they work. With more of them at once gateways miss the times that they are given.
END_TO_END_PER_CPU = 2
# Twelve gateways must each confirm a configuration within 5 s, which they miss if other tests take the processors.
ALONE = "fleet::hostile_configs::no_hostile_configuration_strands_a_gateway_or_loses_an_event"
# One test of each thing that Tidegate does with Pulsar. All but the one that kills its broker share one.
ON_EACH_PULSAR = [
    "cloud::clickhouse::who_waits_tells_the_account_of_who_stores_and_takes_over_without_a_failure",
    "cloud::live_stream::replays::a_replay_has_exactly_what_was_stored_in_its_time",
    "fleet::control::real_gateway::a_real_gateway_keeps_a_good_document_and_takes_a_bad_one_back",
    "fleet::trial::a_command_reaches_its_device_and_its_answer_comes_back",
    "uplink::kill_nine::acknowledged_events_survive_kill_nine_of_edge_and_broker",
    "models::cloud::delivery::a_gateway_runs_what_it_was_assigned_and_the_cloud_knows",
    "broker::provisioning::a_second_run_finds_nothing_to_do",
    "uplink::deduplication::a_batch_that_straddles_what_is_stored_is_dropped_and_acknowledged_by_pulsar",
    "uplink::deduplication::the_uplink_in_the_same_situation_loses_nothing",
    # These reach the code that works around what Pulsar does with unreadable messages.
    "cloud::contiguity::an_event_is_stored_although_nobody_can_read_what_was_written_right_behind_it",
    "cloud::contiguity::who_takes_over_stores_nothing_again_although_nobody_can_read_the_last_message",
    "fleet::control::topics::a_topic_is_read_to_its_end_whatever_lies_there",
    "fleet::control_link::the_newest_message_comes_although_no_broker_can_read_what_lies_behind_it",
]
# The shared broker stops when no test holds it, so two tests must overlap beside the one that has its own.
ON_PULSAR_AT_ONCE = 3
# Programs that run together must not pick the same ports (tests/support/ports.rs). Each run on a Pulsar gets this many,
# just below those of the main run.
PORTS_PER_PULSAR = 500
FIRST_PORT_OFFSET = random.randrange(100_000, 200_000)
# Low enough to leave the tests nearly all processor time. A process with even less could hold a file system's lock for long.
BESIDE_NICENESS = 15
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


def run(name, program, threads, *filters, **variables):
    """Prints the program's output as it comes. Returns its exit code, the seconds of each test, and the failures."""
    executable, directory = program
    # The standard test harness reports times only where unstable options are allowed; this variable allows them.
    environment = os.environ | {"CARGO_MANIFEST_DIR": directory, "RUSTC_BOOTSTRAP": "1"}
    environment |= {"TIDEGATE_TEST_PORT_OFFSET": str(FIRST_PORT_OFFSET)} | variables
    command = [executable, "-Zunstable-options", "--report-time", f"--test-threads={threads}", *filters]
    begun = time.monotonic()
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
    print(f"{name} took {time.monotonic() - begun:.0f} s", flush=True)
    return process.returncode, seconds, list(messages(failures or []))


def built_programs():
    programs = {}
    for line in sys.stdin:
        message = json.loads(line)
        if message["reason"] == "build-finished" and not message["success"]:
            sys.exit("tests.py: cargo could not build the tests, so none is run; its errors are above")
        if message.get("executable") and message["profile"]["test"]:
            programs[message["target"]["name"]] = (message["executable"], os.path.dirname(message["manifest_path"]))
    if not programs:
        sys.exit("tests.py: cargo has built no tests; its messages are above")
    return programs


def check_names(end_to_end):
    """Stops if a test that this file names is gone or ignored, because a filter that matches nothing would pass."""

    def listed(*options):
        return set(subprocess.check_output([end_to_end[0], "--list", *options], text=True).splitlines())

    running = listed() - listed("--ignored")
    for name in [ALONE, *ON_EACH_PULSAR]:
        if f"{name}: test" not in running:
            sys.exit(f"tests.py: the test {name} does not exist or is ignored; update its name in deploy/tests.py")


def run_together(end_to_end, others, versions):
    """Runs the end-to-end tests beside the other programs, which come one after the other: each uses all processors."""
    cpus, started = os.cpu_count(), {}
    with concurrent.futures.ThreadPoolExecutor(2) as pool:

        def start(name, *arguments, **variables):
            started[name] = pool.submit(run, name, *arguments, **variables)

        start("end_to_end", end_to_end, cpus * END_TO_END_PER_CPU, "--skip", ALONE)
        for name, program in others.items():
            start(name, program, cpus)
        for n, version in enumerate(versions, 1):
            variables = {
                "TIDEGATE_TEST_BROKER": "pulsar",
                "TIDEGATE_TEST_PULSAR_VERSION": version,
                "TIDEGATE_TEST_PORT_OFFSET": str(FIRST_PORT_OFFSET - n * PORTS_PER_PULSAR),
            }
            start(f"Pulsar {version}", end_to_end, ON_PULSAR_AT_ONCE, "--exact", *ON_EACH_PULSAR, **variables)
    return {name: job.result() for name, job in started.items()}


def main():
    programs = built_programs()
    end_to_end = programs.pop("end_to_end")
    check_names(end_to_end)
    results = {ALONE: run("end_to_end", end_to_end, 1, "--exact", ALONE)}
    command = os.environ.get("TIDEGATE_TEST_BESIDE", "true")
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        niced = ["nice", f"-n{BESIDE_NICENESS}", "bash", "-c", command]
        beside = subprocess.Popen(niced, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        results |= run_together(end_to_end, programs, sys.argv[1:])
        results[command] = (beside.wait(), {}, ["    its output is above"])
        output.seek(0)
        print(output.read(), end="")
    seconds = {test: took for _, times, _ in results.values() for test, took in times.items()}
    print(f"The {SLOWEST} slowest of {len(seconds)} tests:")
    for test in sorted(seconds, key=seconds.get, reverse=True)[:SLOWEST]:
        print(f"{seconds[test]:7.1f} s  {test}")
    failed = [name for name, (code, _, _) in results.items() if code]
    for name in failed:
        print(f"why {name} failed:", *results[name][2], sep="\n")
    sys.exit(f"failed: {', '.join(failed)}" if failed else 0)


main()
