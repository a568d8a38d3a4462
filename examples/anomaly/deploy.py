"""Brings a model to the gateways of its devices: publishing, [[inference]], shadow, alert rule and activation."""

import json
import math
import subprocess
import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx

import cloud
from cloud import BUSY, ERROR, STOPPED, Stop, ask, option, tidegate
from detector import ALARM_ABOVE, WINDOW

SHADOW_SECONDS = 30 * 60
SHADOW_EVENTS_MIN = 2 * WINDOW
SHADOW_EVENTS_MAX = 1000
TIMEOUT_SECONDS_MIN = 6 * 3600
CLEANUP_WAIT = ("--wait", "--timeout", "2min")
COMPLETED = (0, 2)  # exit codes of --wait; with 2, some gateways are offline, or failed within the limits


@dataclass
class Candidate:
    """A trained model, with all that goes into its manifest."""

    file: onnx.ModelProto
    inputs: dict
    self_test: dict
    metadata: dict
    faulty_share: float = 0  # of the stored events


def publish(name, candidate, *options):
    """Publishes the next version, and returns its entry in the catalog."""
    with tempfile.TemporaryDirectory() as directory:
        file, inputs, self_test = (Path(directory, it) for it in ("model.onnx", "inputs.json", "self-test.json"))
        onnx.save(candidate.file, file)
        inputs.write_text(json.dumps(candidate.inputs))
        self_test.write_text(json.dumps(candidate.self_test))
        metadata = [f"--meta={key}={value}" for key, value in candidate.metadata.items()]
        return ask("model", "publish", name, file, "--inputs", inputs, "--self-test", self_test, *metadata, *options)[0]


def entry(gateway, kind, **wanted):
    """Returns the gateway's "assigned" or "reported" model that has these values, or an empty entry."""
    entries = (gateway.get("models") or {}).get(kind, [])
    return next((it for it in entries if wanted.items() <= it.items()), {})


class Deployment:
    """One model on the gateways that sent some rows. Creating it checks that they can take the model."""

    def __init__(self, options, rows):
        self.options = options
        self.name = options.name
        self.rollout_prefix = f"loop-{self.name}-"
        self.sign = option("--sign", options.sign)
        self.interval_seconds = max(np.median(rows.intervals()), 0.001)
        self.devices = defaultdict(set)
        for gateway_id, device in zip(rows.gateway, rows.device):
            self.devices[gateway_id].add(device)

        self.gateways = self.read_gateways()
        if not self.gateways:
            raise Stop(ERROR, "no joined gateway has sent these readings; see `tidegate gateways list`")
        if self.abort_rollouts():
            self.gateways = self.read_gateways()
        for gateway in self.gateways:
            self.check(gateway)
        self.tables = {gateway["gateway"]: self.read_table(gateway) for gateway in self.gateways}
        rule = self.read_rule()
        if rule and rule["rule"]["when"] != "alarm":
            raise Stop(ERROR, f"the alert rule {self.name} watches something else; choose another name for the model")

        active = [entry(gateway, "assigned", name=self.name, mode="active") for gateway in self.gateways]
        versions = sorted({it["version"] for it in active if it})
        if len(versions) > 1:
            raise Stop(ERROR, f"the gateways run the versions {versions}; choose one with `tidegate model rollout`")
        self.active = versions[0] if versions else None
        self.active_digest = next((it["digest"] for it in active if it), None)

    def read_gateways(self):
        return [gateway for gateway in cloud.gateways() if gateway["gateway"] in self.devices]

    def read_rule(self):
        return next((it for it in ask("alerts", "rules")[0]["items"] if it["rule"]["name"] == self.name), None)

    def check(self, gateway):
        name = gateway["name"]
        if gateway["rollout"]:
            raise Stop(BUSY, f"{name} is in the unfinished rollout {gateway['rollout']}; see `tidegate rollout list`")
        if gateway["health"] and not gateway["health"].get("has_inference"):
            version = gateway["software"]
            raise Stop(
                ERROR,
                f"the program of {name} cannot run models. Download the one that can, and change to it:\n"
                f"  tidegate release publish {version} tidegate-edge-inference-{version}-*.tar.gz\n"
                f"  tidegate release rollout {version} --inference on --gateway {gateway['gateway']} --wait",
            )

    def read_table(self, gateway):
        """Returns the gateway's [[inference]] table for this model. Stops if another model has one of the devices."""
        tables = defaultdict(lambda: {"device": "*"})
        for setting in ask("config", "show", "--gateway", gateway["gateway"]):
            table, _, key = setting["key"].rpartition(".")
            if table.startswith("inference "):
                tables[table.removeprefix("inference ")][key] = setting["value"].strip('"')
        for device in self.devices[gateway["gateway"]]:
            model = next((model for model, table in tables.items() if cloud.matches(table["device"], device)), None)
            if model not in (None, self.name):
                problem = f"the model {model} already scores {device} on {gateway['name']}, and a device has only one"
                raise Stop(ERROR, f"{problem}; use that name, or remove its [[inference]] table")
        return tables.get(self.name)

    def shadow_events(self):
        suitable = np.clip(round(SHADOW_SECONDS / self.interval_seconds), SHADOW_EVENTS_MIN, SHADOW_EVENTS_MAX)
        return self.options.gate_events or int(suitable)

    def wait(self):
        seconds = max(TIMEOUT_SECONDS_MIN, 2 * (WINDOW + self.shadow_events()) * self.interval_seconds)
        return ["--wait", "--timeout", self.options.timeout or f"{seconds:.0f}s"]

    def run(self, version, faulty_share, is_start):
        """Runs the version as a shadow, and activates it. If that fails, the gateways keep their active version.

        Only a start sets the rule or changes a table, because the owner may have changed them since.
        """
        events = self.shadow_events()
        # One odd moment raises a whole window of alarms, and known faults can come again.
        alarms_max = min(max(0.1, WINDOW / events, 2 * faulty_share), 0.9)
        alarms_max = self.options.gate_alarms or f"{alarms_max:.0%}"
        gates = ["--gate-events", events, "--gate-errors", "10%", "--gate-alarms", alarms_max]
        try:
            for gateway in self.gateways:
                if is_start or not self.tables[gateway["gateway"]]:
                    self.push_table(gateway, version)
            minutes = math.ceil(events * self.interval_seconds / 60)
            print(f"Running version {version} as a shadow for {events} events, about {minutes} min at the stored rate")
            self.roll_out(version, "shadowing", "--shadow", *gates)
            # The rule comes first, so that a killed run cannot leave an active model that alerts nobody.
            if is_start:
                self.set_rule()
            print(f"Activating version {version}")
            self.roll_out(version, "active")
        except (Stop, KeyboardInterrupt):
            self.clean_up()
            raise

    def push_table(self, gateway, version):
        """Adds the table to the gateway's own layer, and keeps everything else there."""
        gateway_id = gateway["gateway"]
        table = self.tables[gateway_id]
        has_devices = table and all(cloud.matches(table["device"], device) for device in self.devices[gateway_id])
        if has_devices and table.get("alarm_above") == str(ALARM_ABOVE):
            return
        print(f"Setting [[inference]] on {gateway['name']}")
        keys = {"model": self.name, "device": self.options.device, "alarm_above": ALARM_ABOVE}
        settings = [f"inference.{self.name}.{key}={json.dumps(value)}" for key, value in keys.items()]
        rollout_id = f"{self.rollout_prefix}{version}-table{self.gateways.index(gateway)}"
        target = ["--gateway", gateway_id, "--id", rollout_id, *self.sign, *self.wait()]
        done = tidegate("config", "set", *settings, *target, check=False, stderr=subprocess.STDOUT)
        if done.returncode not in COMPLETED:
            raise Stop(STOPPED, f"{done.stdout}{gateway['name']} did not take the [[inference]] table")

    def roll_out(self, version, outcome, *options):
        rollout_id = f"{self.rollout_prefix}{version}-{outcome}"
        targets = [f"--gateway={gateway['gateway']}" for gateway in self.gateways]
        options = [*options, "--id", rollout_id, *self.wait(), *self.options.rollout_options]
        code = cloud.follow("model", "rollout", self.name, version, *targets, *options)
        wanted = {"name": self.name, "version": version, "outcome": outcome}
        if code not in COMPLETED or not any(entry(it, "reported", **wanted) for it in self.read_gateways()):
            raise Stop(STOPPED, f"version {version} is stopped; see `tidegate rollout show {rollout_id}`")

    def set_rule(self):
        print(f"Setting the alert rule {self.name}")
        group = option("--group", self.options.group) or (["--unset", "group"] if self.read_rule() else [])
        rule = ["--when", "alarm", "--device", self.options.device, *group]
        tidegate("alerts", "set", self.name, *rule, "--yes", stderr=subprocess.PIPE)

    def say_who_is_told(self):
        rule = self.read_rule()
        if not rule or not rule["rule"]["enabled"]:
            print(f"warning: the rule {self.name} is missing or off; see `tidegate alerts rules`", file=sys.stderr)
        elif rule["receivers"]:
            has_alarmed = (rule.get("watched") or {}).get("count")
            caveat = "" if has_alarmed else ", unless a receiver's filter excludes them"
            print(f"Alerts go to {', '.join(rule['receivers'])}{caveat}")
        else:
            remedy = "add one with `tidegate alerts receivers set`"
            print(f"warning: the rule {self.name} has no receiver, so nobody is notified; {remedy}", file=sys.stderr)

    def abort_rollouts(self):
        """Aborts the unfinished rollouts of this run or a killed one, and returns their IDs."""
        unfinished = {gateway["rollout"] for gateway in self.read_gateways() if gateway["rollout"]}
        started_here = [it for it in unfinished if it.rsplit("-", 2)[0] + "-" == self.rollout_prefix]
        for rollout_id in started_here:
            print(f"Aborting the unfinished rollout {rollout_id}")
            tidegate("rollout", "abort", rollout_id, "--reason", "loop.py stopped waiting", "--yes", check=False)
        return started_here

    def clean_up(self):
        """Removes the shadow, and each table that this run has added in vain."""
        print("Cleaning up")
        self.abort_rollouts()
        for gateway in self.read_gateways():
            target = ["--gateway", gateway["gateway"], *CLEANUP_WAIT]
            active = entry(gateway, "assigned", name=self.name, mode="active").get("version")
            # An aborted activation restores the shadow. A rollout of the old version ends it.
            if entry(gateway, "assigned", name=self.name, mode="shadow"):
                tidegate("model", "rollout", self.name, active or "off", "--rollback", *target, check=False)
            if not active and not self.tables.get(gateway["gateway"]) and self.read_table(gateway):
                tidegate("config", "unset", f"inference.{self.name}", *target, *self.sign, "--yes", check=False)
