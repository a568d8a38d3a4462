#!/usr/bin/env python3
"""Learns how a machine runs while it is healthy, and has its gateway raise an alert when it runs differently.

  loop.py pump --device pump-7 --healthy 30d      train, draw pump.png, ask, and set everything up
  loop.py pump --false-alert "2026-12-22 08:10"   note that the alert at this time was false
  loop.py pump --fault 2026-11-03..2026-11-04     note a fault that later versions must still find
  loop.py pump --yes                              every night: activate a new version if it is better

Run it in one directory. NAME.json has what you have said, and you may edit it. NAME.loop/ has copies of the versions.
The script signs, so keep it off the server: it needs `tidegate` in PATH, `tidegate operators login`, and an artifact
key. You can interrupt or repeat any run.
"""

import argparse
import fcntl
import json
import re
import shutil
import signal
import sys
import time
from pathlib import Path

try:
    import numpy as np
    import onnx
except ModuleNotFoundError as error:
    sys.exit(f"the package {error.name} is missing; activate the virtual environment that has requirements.txt")

import cloud
import deploy
import detector
import report
from cloud import BUSY, ERROR, NOT_BETTER, UNUSABLE_DATA, Stop, option
from detector import ALARM_ABOVE, WINDOW
from notes import Notes, Span, find_span, format_time, parse_time

LEAD_SECONDS = (3600, 86400, 30 * 86400)  # times before a span, which are tried in turn to fill the windows
NO_VALUE_SECONDS = 3600  # a probe may fail for a moment
EPILOG = """A time is an age such as 30d, a date, or "2026-12-22 08:00" in this machine's zone.
Options after -- go to `tidegate model rollout`, such as -- --waves 10%,100% --soak 1h.

Exit codes: 0 activated or noted; 1 error; 2 invalid command line; 3 not better, or not confirmed; 4 unusable data,
or the model no longer fits; 5 a rollout was stopped, and the shadow is removed; 75 another run or rollout is not
finished; 130 interrupted."""


def run(options):
    if options.labels:
        learn_with_labels(options)
        return
    name = options.name
    notes = Notes.load(name)
    if options.healthy and (options.device or options.group):
        notes.device = options.device or "*"
        notes.group = options.group
    elif not notes.healthy:
        raise Stop(ERROR, "name the devices with --device or --group")
    if options.healthy:
        notes.healthy = options.healthy
        notes.series = choose_series(notes, options.series)

    marks = [(text, False) for text in options.false_alert] + [(text, True) for text in options.fault]
    for text, is_fault in marks:
        span = find_span(name, text, options.device or "*")
        # This also refuses a mistyped time, which would stop every later run.
        span.end_with(export_mark(notes, detector.columns(notes.series), span))
        notes.add(span, is_fault)
        print(f"{'Fault' if is_fault else 'False alert'}: {span}")
    if marks and not options.healthy:
        notes.save(name)
        print(f"Noted in {name}.json. The next `loop.py {name}` learns from it.")
        return

    options.device = notes.device
    options.group = notes.group
    learn_without_labels(options, notes)


def choose_series(notes, wanted):
    print(f"Reading {notes.device} in {notes.healthy}")
    gateway_ids = {gateway["gateway"] for gateway in cloud.gateways(notes.group)}
    if not gateway_ids:
        where = f"the group {notes.group}" if notes.group else "the fleet"
        raise Stop(ERROR, f"{where} has no joined gateway; see `tidegate gateways list`")
    values = cloud.export_numbers(gateway_ids, "--device", notes.device, *notes.healthy.selection())
    if missing := [it for it in wanted if not any(cloud.matches(it, name) for name in values)]:
        raise Stop(UNUSABLE_DATA, f"no series {', '.join(missing)} in that time, only {', '.join(sorted(values))}")
    if values and not any(all(map(len, devices)) for devices in values.values()):
        raise Stop(UNUSABLE_DATA, "the devices have no series in common; choose those of one kind with --device")
    chosen = [name for name in values if any(cloud.matches(pattern, name) for pattern in wanted or ["*"])]
    names, left_out = detector.choose_series({name: values[name] for name in chosen})
    for name, reason in left_out.items():
        if name in wanted:
            raise Stop(UNUSABLE_DATA, f"the series {name} is not usable: {reason}")
        print(f"Leaving out {name}: {reason}")
    return names


def learn_without_labels(options, notes):
    print(f"Training on {', '.join(notes.series)}")
    columns = detector.columns(notes.series)
    healthy = export_span(notes, columns, notes.healthy)
    healthy = healthy[notes.healthy.contains(healthy)]
    notes.healthy.end_with(healthy)
    healthy = without_faults(notes, healthy)
    if options.healthy:
        report.warn_of_wild_readings(joined([healthy]), notes.series)
    trial = detector.trial(joined([healthy]))
    check_devices(notes, healthy)
    deployment = deploy.Deployment(options, healthy)

    marked = [without_faults(notes, export_mark(notes, columns, span)) for span in notes.false_alerts]
    faults = [export_mark(notes, columns, span) for span in notes.faults]
    model = detector.fit(joined([healthy]), joined(marked) if marked else None)
    file = model.to_onnx()
    file.doc_string = json.dumps(columns)

    active_file = read_active_file(options, deployment)
    # New marks may already be the remedy, so this asks the new model. Without any, that is the active one.
    misfit = None if options.healthy else find_misfit(options.name, notes, model, trial)
    if not options.healthy and file == active_file:
        deployment.say_who_is_told()
        if misfit:
            raise Stop(UNUSABLE_DATA, misfit)
        raise Stop(NOT_BETTER, f"there is nothing new to learn, so version {deployment.active} stays")

    if misfit:
        print(f"warning: {misfit}", file=sys.stderr)

    import picture  # takes a second, which most runs can save

    parts = {"healthy time": [healthy], "false alerts": marked, "known faults": faults}
    picture.draw(f"{options.name}.png", f"Model {options.name}\n{trial}", model, notes.series, parts)
    print(f"{options.name}.png shows the scores and the threshold.")
    units = report.read_units(notes.series, healthy.device[0], healthy.gateway[0])
    report.say_smallest_changes(model, joined([healthy]), notes.series, units)
    print(trial)

    for span, rows in zip(notes.faults, faults):
        is_found = finds(model, rows)
        print(f"The model {'finds' if is_found else 'misses'} the fault {span}")
        if active_file and not is_found:
            old_rows = export_mark(notes, json.loads(active_file.doc_string), span)
            if finds(detector.Detector.from_onnx(active_file), old_rows):
                remedy = f"check the healthy time and the false alerts in {options.name}.json"
                raise Stop(NOT_BETTER, f"version {deployment.active} finds that fault, so it stays; {remedy}")
    if not options.healthy:
        if active_file.doc_string != file.doc_string:
            raise Stop(ERROR, f"version {deployment.active} has other inputs; pass --healthy to start anew")
        require_better(detector.Detector.from_onnx(active_file), model, joined([healthy, *marked]), faults)

    metadata = {"healthy": notes.healthy, "false_alerts": len(marked), "known_faults": len(faults)}
    candidate = deploy.Candidate(file, {"columns": columns}, model.self_test(healthy.inputs), metadata)
    activate(options, deployment, candidate)
    if options.healthy:
        notes.save(options.name)


def find_misfit(name, notes, model, trial):
    """Returns what to tell the owner if the readings since the healthy time raise far more alarms than promised."""
    now = time.time()
    start = max(parse_time(notes.healthy.end), now - detector.MISFIT_WEEKS * detector.WEEK_SECONDS)
    span = Span(format_time(start), format_time(max(start, now)))
    try:
        rows = export_span(notes, detector.columns(notes.series), span)
    except Stop as stop:
        if stop.args[0] != UNUSABLE_DATA:
            raise
        return None
    recent = joined([without_faults(notes, rows)])
    sign = len(recent.inputs) and detector.misfit(recent, model.score(recent.inputs), trial)
    if not sign:
        return None
    return (
        f"the model {name} no longer fits: {sign}. If the machine is healthy, train on a time that includes its "
        f"new ways: loop.py {name} --healthy 30d. If it is not, repair it, and name that time with --fault"
    )


def export_span(notes, columns, span, lead_seconds=0):
    device = notes.device if span.device == "*" else span.device
    selection = ["--device", device, *option("--group", notes.group), *span.selection(lead_seconds)]
    rows = cloud.export_inputs({"columns": columns}, *selection)
    rows = rows[np.isin(rows.device, [name for name in set(rows.device) if cloud.matches(notes.device, name)])]
    if not span.contains(rows).any():
        raise Stop(UNUSABLE_DATA, f"no stored event in {span} has all of the series {', '.join(notes.series)}")
    return rows


def export_mark(notes, columns, span):
    """Returns the rows of a false alert or fault. Their windows reach back before it, perhaps across a pause."""
    rows = None
    for lead_seconds in LEAD_SECONDS:
        try:
            rows = export_span(notes, columns, span, lead_seconds)
        except Stop as stop:
            if stop.args[0] != UNUSABLE_DATA:
                raise
            continue
        if rows.seconds.min() < parse_time(span.start):
            break
    if rows is None:
        remedy = "check the time and the device, or remove it from the model's JSON file if the server has deleted its events"
        raise Stop(UNUSABLE_DATA, f"no stored event in {span} has the model's inputs; {remedy}")
    return rows[span.contains(rows)]


def without_faults(notes, rows):
    """Leaves out each row whose window has a reading of a known fault."""
    is_faulty = np.zeros(len(rows.inputs), bool)
    for span in notes.faults:
        is_faulty |= span.contains(rows)
    return rows[np.convolve(is_faulty, np.ones(WINDOW))[: len(is_faulty)] == 0]


def joined(exports):
    """Returns the exports as the detector's rows. Devices of different gateways can have the same name."""
    rows = detector.Rows(
        np.concatenate([it.inputs for it in exports]),
        np.concatenate([it.device + " on " + it.gateway for it in exports]),
        np.concatenate([it.seconds for it in exports]),
    )
    return rows[np.lexsort((rows.seconds, rows.device))]


def check_devices(notes, healthy):
    """Stops if a device no longer sends an input or a number for it, and warns of devices that the model has not seen."""
    known = set(zip(healthy.device, healthy.gateway))
    for device in cloud.ask("devices", "list", *option("--group", notes.group)):
        if not cloud.matches(notes.device, device["device"]):
            continue
        name = f"{device['device']} on {device['gateway']}"
        if (device["device"], device["gateway"]) not in known:
            print(f"warning: {name} has no readings in the healthy time, so the model lacks it", file=sys.stderr)
            continue
        for series in device["series"]:
            if series["name"] not in notes.series:
                continue
            remedy = "repair that, or name the other series with --healthy and --series"
            if device["reading_ms"] - series["at_ms"] > series["silent_after_ms"]:
                raise Stop(UNUSABLE_DATA, f"{name} no longer sends {series['name']}; {remedy}")
            if has_lost_value(device, series):
                problem = f"{name} has sent no value for {series['name']} for an hour or more, so it gets no scores"
                raise Stop(UNUSABLE_DATA, f"{problem}; {remedy}")


def has_lost_value(device, series):
    """Returns whether the device's readings of this series have had no number in their last hour, such as only null."""
    if series["number"] is not None:
        return False
    last = format_time(series["at_ms"] / 1000)
    selection = ["--device", device["device"], *Span(last, last).selection(NO_VALUE_SECONDS)]
    return series["name"] not in cloud.export_numbers({device["gateway"]}, *selection)


def copy_path(name, digest):
    return Path(f"{name}.loop", f"{digest}.onnx")


def read_active_file(options, deployment):
    """Returns the copy of the active detector. Only a run with --healthy can do without one."""
    path = copy_path(options.name, deployment.active_digest)
    if path.exists():
        return onnx.load(path)
    if options.healthy:
        return None
    problem = f"{path.parent} lacks the active version" if deployment.active else "no version is active"
    raise Stop(ERROR, f"{problem}, so there is nothing to compare with; pass --healthy to start anew")


def finds(model, rows):
    return (model.score(rows.inputs) > ALARM_ABOVE).any()


def require_better(old, new, healthy, faults):
    """Stops unless the new model raises fewer false alarms, or finds a fault that the old one misses."""
    count = len(healthy.inputs)
    scores = [model.score(healthy.inputs) for model in (old, new)]
    is_better, reason = detector.compare(healthy, np.ones(count, bool), np.zeros(count, int), *scores)
    print(reason)
    if not is_better and not any(finds(new, rows) and not finds(old, rows) for rows in faults):
        raise Stop(NOT_BETTER, "the new model is not better, so nothing changes")


def learn_with_labels(options):
    try:
        import trees
    except ModuleNotFoundError as error:
        raise Stop(ERROR, f"--labels needs the package {error.name}; see requirements.txt") from None

    print("Training with labels")
    options.device = options.device or "*"
    inputs = json.loads(options.inputs.read_text())
    selection = ["--device", options.device, *option("--group", options.group), *option("--from", options.since)]
    rows = cloud.export_inputs(inputs, "--labels", options.labels, *selection)
    is_held_out = np.isin(rows.device, [device for device in set(rows.device) if trees.is_held_out(device)])
    model = trees.train(inputs, rows[~is_held_out], options.recall, options.each)
    deployment = deploy.Deployment(options, rows)
    candidate = model.to_candidate(rows[~is_held_out])
    candidate.metadata |= trees.compare(model, rows[is_held_out], deployment.active, options)
    activate(options, deployment, candidate)


def activate(options, deployment, candidate):
    """Asks the owner, and then publishes the candidate and rolls it out."""
    if not options.yes:
        gateways = ", ".join(gateway["name"] for gateway in deployment.gateways)
        instead = f" instead of version {deployment.active}" if deployment.active else ""
        devices = "all devices" if options.device == "*" else options.device
        print(f"Run this model for {devices} on {gateways}{instead}, with alerts? [y/N] ", end="", flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise Stop(NOT_BETTER, "not confirmed, so nothing changes; answer y, or pass --yes")
    published = deploy.publish(options.name, candidate, *option("--parent", deployment.active), *deployment.sign)
    version = published["version"]
    print(f"Published version {version}")
    if not options.labels:
        onnx.save(candidate.file, copy_path(options.name, published["sha256"]))
    deployment.run(version, candidate.faulty_share, is_start=options.healthy or not deployment.active)
    deployment.say_who_is_told()
    print(f"version {version} is active")


def parse_options():
    parser = argparse.ArgumentParser(
        usage="%(prog)s NAME [OPTIONS]",
        description=__doc__,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    repeated = {"action": "append", "default": []}
    add = parser.add_argument
    add("name", metavar="NAME", help="name of the model, and of its alert rule")
    add("--yes", action="store_true", help="do not ask before a version is published")
    add("--sign", metavar="FILE", help="artifact key (default: as for `tidegate model publish`)")

    add = parser.add_argument_group("to start, or to start anew after a repair").add_argument
    add("--device", metavar="PATTERN", help="a device, or several of one kind, such as 'pump-*'")
    add("--group", help="the devices of this group's gateways")
    add("--healthy", metavar="FROM[..TO]", help="a time in which they ran well, in all their usual ways")
    add("--series", **repeated, help="series to watch, such as 'motor.*'; can be repeated (default: all usable ones)")

    add = parser.add_argument_group("to teach it; both can be repeated, and --device limits them").add_argument
    add("--false-alert", **repeated, metavar="WHEN", help="a time within the alert, its ID, or FROM..TO")
    add("--fault", **repeated, metavar="WHEN", help="a real fault, in the same forms")

    add = parser.add_argument_group("the shadow's gates; the defaults follow from the stored events").add_argument
    add("--gate-events", type=int, metavar="N", help="events to score (default: half an hour's, from 30 to 1000)")
    add("--gate-alarms", metavar="SHARE", help="most events that may raise an alarm (default: at least 10%%)")
    add("--timeout", metavar="TIME", help="time after which a rollout is aborted (default: at least 6h)")

    add = parser.add_argument_group("to train boosted trees instead, on many devices with many faults").add_argument
    add("--labels", type=Path, metavar="FILE", help="CSV file of all known faults: device,start,end")
    add("--inputs", type=Path, metavar="FILE", help="JSON file with the new model's inputs")
    add("--from", dest="since", metavar="TIME", help="oldest events to use, such as 90d (default: all)")
    add("--recall", type=float, default=0.8, help="share to find (default: 0.8)")
    add("--each", choices=("reading", "fault"), default="reading", help="what recall counts (default: reading)")
    add("--margin", type=float, default=0.2, help="share of the false alarms that must go (default: 0.2)")

    end = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    options = parser.parse_args(sys.argv[1:end], argparse.Namespace(rollout_options=sys.argv[end + 1 :]))
    try:
        check_options(options)
        options.healthy = options.healthy and Span.parse(options.healthy)
    except ValueError as error:
        parser.error(str(error))
    return options


def check_options(options):
    has_marks = options.false_alert or options.fault
    # The name is part of the rollouts' IDs, which are limited too.
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,39}", options.name):
        raise ValueError("NAME takes up to 40 lowercase letters, digits and hyphens")
    if not (0 < options.recall <= 1 and 0 <= options.margin < 1):
        raise ValueError("--recall and --margin must be shares, such as 0.3")
    if options.labels:
        if not options.inputs or options.healthy or options.series or has_marks:
            raise ValueError("--labels needs --inputs, and takes no --healthy, --series, --false-alert or --fault")
    elif options.inputs or options.since:
        raise ValueError("--inputs and --from need --labels; without labels, use --series and --healthy")
    elif not options.healthy and (options.series or options.group or (options.device and not has_marks)):
        raise ValueError("--device, --group and --series need a time in which the devices ran well: --healthy 30d")


def main():
    options = parse_options()
    if not shutil.which("tidegate"):
        raise Stop(ERROR, "tidegate is not in PATH")
    if options.sign and not Path(options.sign).exists():
        raise Stop(ERROR, f"there is no key file {options.sign}; pass the path of artifact.key to --sign")
    name = options.name
    if not (options.healthy or options.labels or Path(f"{name}.json").exists()):
        raise Stop(ERROR, f"there is no {name}.json here; start with: loop.py {name} --device DEVICE --healthy 30d")
    directory = Path(f"{name}.loop")
    directory.mkdir(exist_ok=True)
    with (directory / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Stop(BUSY, f"another run holds {lock.name}; try again when it has ended") from None
        try:
            run(options)
        except detector.Unusable as error:
            raise Stop(UNUSABLE_DATA, str(error)) from None


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except Stop as stop:
        code, message = stop.args
        print(message, file=sys.stderr)
        sys.exit(code)
    except (OSError, ValueError) as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        print("\ninterrupted; repeat the command to start again", file=sys.stderr)
        sys.exit(130)
