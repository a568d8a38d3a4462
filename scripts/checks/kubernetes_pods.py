"""Runs the pods of the rendered Helm chart as processes, set up as in docs/how-to/kubernetes.md. See kubernetes.sh.

A gateway must join and deliver, and the backup must restore every key. Each pod gets a directory as its root, and a
loopback address of its own. Besides those, only the gateway's ports are changed.

    kubernetes_pods.py TIDEGATE
"""

import contextlib
import glob
import json
import os
import random
import re
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

import yaml

TIDEGATE = sys.argv[1]
CHART = Path(__file__).resolve().parents[2] / "deploy/helm/tidegate"
PATIENCE_S = 180
EVENTS = 5
NODE, GATEWAY = "ip-10-0-1-7.ec2.internal", "ip-10-0-1-7-ec2-internal"

# Other checks listen on the default ports of all addresses. The tests use the ports from 10,000.
API_PORT, BROKER_PORT, LOCAL_PORT = 9900, 9651, 9650
EDGE_PORTS = {"8800": "9800", "8843": "9843", "8883": "9883"}
NETWORK = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
addresses = (f"{NETWORK}.{host}" for host in range(1, 255))
processes = []


def run(*command, **options):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


def start(name, *command, **options):
    with open(f"{name}.log", "a") as log:
        processes.append(subprocess.Popen(command, stdout=log, stderr=log, **options))
    return processes[-1]


def wait(what, look):
    """Returns the first result of `look` that is true."""
    end = time.monotonic() + PATIENCE_S
    while time.monotonic() < end:
        assert all(process.poll() is None for process in processes), f"a process has ended before {what}"
        with contextlib.suppress(OSError):
            if result := look():
                return result
        time.sleep(0.3)
    raise TimeoutError(what)


def request(url, token="", body=None):
    """Verifies no certificate, like the kubelet's probes."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"} if token else {}
    return opener.open(urllib.request.Request(url, body, headers), timeout=PATIENCE_S).read().decode()


def files_of(*paths):
    return {Path(path).name: Path(path).read_bytes() for path in paths}


class Pod:
    """Does the kubelet's work for one pod of a workload."""

    def __init__(self, release, workload, name, address):
        self.name = name
        self.address = address
        self.root = Path(name).resolve()
        spec = workload["spec"]["template"]["spec"]
        self.labels = workload["spec"]["template"]["metadata"]["labels"]
        [self.container] = spec["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        volumes = {volume["name"]: volume for volume in spec["volumes"]}
        volumes |= {claim["metadata"]["name"]: {} for claim in workload["spec"].get("volumeClaimTemplates", [])}
        for mount in self.container["volumeMounts"]:
            self.mount(self.path(mount["mountPath"]), self.content(release, volumes[mount["name"]]))
        self.mounted = self.read_only_files()
        self.start()

    def path(self, path):
        return self.root / path.lstrip("/")

    def translate(self, text):
        text = re.sub(r'(^|")(?=/(etc|var/lib|mnt)/)', rf"\g<1>{self.root}", text)
        return re.sub(r"(0\.0\.0\.0|\[::\]|127\.0\.0\.1):(\d+)", lambda found: self.endpoint(found[2]), text)

    def endpoint(self, port):
        return f"{self.address}:{EDGE_PORTS.get(str(port), port)}"

    def content(self, release, volume):
        files = {}
        for source in volume.get("projected", {}).get("sources", [volume]):
            if config_map := source.get("configMap"):
                texts = release.objects["ConfigMap", config_map["name"]]["data"]
                files |= {name: self.translate(text).encode() for name, text in texts.items()}
            if secret := source.get("secret"):
                keys = release.secrets[secret.get("secretName") or secret["name"]]
                files |= {item["path"]: keys[item["key"]] for item in secret.get("items", [])} or keys
        return files

    @staticmethod
    def mount(folder, files):
        """Each file of a Secret or a ConfigMap is a link into a hidden directory."""
        folder.mkdir(parents=True)
        for name, content in files.items():
            file = folder / "..data" / name
            file.parent.mkdir(exist_ok=True)
            file.write_bytes(content)
            file.chmod(0o440)
            (folder / name).symlink_to(f"..data/{name}")

    def read_only_files(self):
        writable = {self.path(mount["mountPath"]) for mount in self.container["volumeMounts"] if not mount.get("readOnly")}
        return {path: path.lstat().st_mtime_ns for path in self.root.rglob("*") if writable.isdisjoint([path, *path.parents])}

    def start(self):
        # The only variable without a value is the node's name.
        env = {variable["name"]: self.translate(variable.get("value", self.name)) for variable in self.container["env"]}
        env["KUBERNETES_SERVICE_HOST"] = "10.0.0.1"
        self.process = start(self.name, TIDEGATE, *map(self.translate, self.container["args"]), env=env, cwd=self.root)

    def kill(self):
        processes.remove(self.process)
        self.process.kill()
        self.process.wait()

    def url(self, port, scheme="https"):
        return f"{scheme}://{self.endpoint(self.ports[port])}"

    def wait_ready(self):
        for kind in ("startupProbe", "livenessProbe", "readinessProbe"):
            probe = self.container[kind]["httpGet"]
            url = self.url(probe["port"], probe["scheme"].lower()) + probe["path"]
            wait(f"the {kind} of {self.name}", lambda: request(url))


class Release:
    """The chart, installed with the files of `tidegate init`."""

    def __init__(self, workers=0, init_options=(), sink="", edge="edge.hostNetwork=false"):
        address = next(addresses)
        self.passphrase = re.search("TIDEGATE_PASSPHRASE=(.*)", init("server", address, *init_options))[1]
        self.token = Path("server/admin.token").read_text().strip()
        config = Path("server/cloud.toml")
        config.write_text(config.read_text().replace("#dir =", "dir =") + sink)
        self.secrets = {
            "tidegate-cloud-keys": files_of(*glob.glob("server/cloud/*")),
            "tidegate-cloud-trust": files_of("server/bundle.json", "server/operators.toml"),
        }
        values = ["--set-file", f"cloud.config={config}", "--set", f"cloud.workers={workers},cloud.backupClaim=backup,{edge}"]
        manifests = yaml.safe_load_all(run("helm", "template", "tidegate", CHART, *values))
        self.objects = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests if manifest}

        deployment = self.objects["Deployment", "tidegate-cloud"]
        assert deployment["spec"]["replicas"] == 1 and deployment["spec"]["strategy"]["type"] == "Recreate"
        self.control = Pod(self, deployment, "control", address)
        self.workers = []
        if workload := self.objects.get(("StatefulSet", "tidegate-worker")):
            self.workers = [Pod(self, workload, f"worker-{n}", next(addresses)) for n in range(workload["spec"]["replicas"])]
        assert len(self.workers) == workers
        for pod in [self.control, *self.workers]:
            pod.wait_ready()

    def get(self, path):
        return json.loads(request(self.control.url("http") + path, self.token))

    def check_exposed(self, port):
        """Checks that the Service and the NetworkPolicy take any client on `port` to the control pod, and only there."""
        service = self.objects["Service", "tidegate-cloud"]["spec"]
        selected = [pod for pod in [self.control, *self.workers] if service["selector"].items() <= pod.labels.items()]
        assert service["type"] == "LoadBalancer" and selected == [self.control]
        [target] = [entry["targetPort"] for entry in service["ports"] if entry["port"] == port]
        assert self.control.ports[target] == port
        rules = self.objects["NetworkPolicy", "tidegate-cloud"]["spec"]["ingress"]
        assert any(entry["port"] == target for rule in rules if not rule["from"] for entry in rule["ports"])

    def join_gateway(self):
        """Starts a pod of the DaemonSet, and posts events to it."""
        wait("the fleet's state", lambda: not self.get("/v1/status")["control"]["reading"])
        operator = {"XDG_CONFIG_HOME": os.path.abspath("operator")}
        run(TIDEGATE, "operators", "login", self.token, env=operator)
        self.secrets["tidegate-join"] = {"token": run(TIDEGATE, "gateways", "token", "create", env=operator).encode()}
        run(TIDEGATE, "keys", "server", "--name", "gateway.example", "--dir", "tls")
        tls = files_of("tls/server.pem", "tls/server.key")
        self.secrets["tidegate-tls"] = {"tls.crt": tls["server.pem"], "tls.key": tls["server.key"]}
        device_token = run(TIDEGATE, "devices", "add", "press-7", "--file", "devices.toml").strip()
        self.secrets["tidegate-devices"] = files_of("devices.toml")

        gateway = Pod(self, self.objects["DaemonSet", "tidegate-edge"], NODE, next(addresses))
        gateway.wait_ready()
        wait("the gateway's first report", lambda: self.get(f"/v1/gateways/{GATEWAY}")["present"])
        for _ in range(EVENTS):
            request(gateway.url("https") + "/v1/devices/press-7/events", device_token, b'{"t": 21}')

    def wait_stored(self, sink):
        wait(f"the events in {sink}", lambda: self.get(f"/v1/audit?sink={sink}")["totals"]["delivered"] == EVENTS)

    def check_volumes_and_backup(self):
        self.control.kill()
        self.control.start()
        self.control.wait_ready()
        self.wait_stored("files")
        wait("the backup", lambda: self.get("/v1/status")["backup"]["complete_ms"])
        self.control.kill()
        for pod in [self.control, *self.workers]:
            assert pod.read_only_files() == pod.mounted, f"{pod.name} writes outside its volumes"
        backup = self.control.path("/mnt/backup/tidegate")
        run(TIDEGATE, "restore", backup, "--dir", "restored", env={"TIDEGATE_PASSPHRASE": self.passphrase})
        restored = files_of(*glob.glob("restored/cloud/*"))
        changed = [name for name, content in self.secrets["tidegate-cloud-keys"].items() if restored[name] != content]
        assert changed == ["backup.password"], f"a restore must change only the backup's password, not {changed}"
        assert files_of("restored/bundle.json") == files_of("server/bundle.json")


def init(folder, address, *options):
    options = options or ("--port", BROKER_PORT, "--local-port", LOCAL_PORT)
    return run(TIDEGATE, "init", "--name", address, "--dir", folder, "--api-port", API_PORT, *options)


def start_cluster():
    """Starts a broker with TLS and tokens in place of Pulsar, and returns the options of `init` for it."""
    address = next(addresses)
    init("cluster", address)
    config = Path("cluster/cloud.toml")
    config.write_text(config.read_text().replace("[::]", address).replace("127.0.0.1", address))
    start("cluster", TIDEGATE, "cloud", "--config", config)
    wait("the broker", lambda: request(f"https://{address}:{API_PORT}/readyz"))
    Path("superuser.token").write_text(run(TIDEGATE, "broker", "access", "token", "admin", "--config", config))
    return (
        f"--pulsar pulsar+ssl://{address}:{BROKER_PORT} --admin https://{address}:{BROKER_PORT} --tenant plant "
        "--ca-file cluster/cloud/ca.pem --token-file superuser.token --token-key-file cluster/cloud/broker.secret"
    ).split()


def start_database():
    """Starts PostgreSQL, and returns its [[sink]]."""
    programs = max(glob.glob("/usr/lib/postgresql/*/bin"))
    address = next(addresses)
    os.mkdir("database")
    user = "postgres" if os.getuid() == 0 else None
    if user:
        shutil.chown("database", user)
    run(f"{programs}/initdb", "--no-sync", "--encoding=UTF8", "--locale=C", "--username=tidegate", "database", user=user)
    Path("database/pg_hba.conf").write_text("host all all 127.0.0.0/8 trust\n")
    start("database", f"{programs}/postgres", "-D", "database", "-F", "-h", address, "-p", "9432", "-k", "", user=user)
    return f'\n[[sink]]\nkind = "postgres"\nurl = "postgres://tidegate@{address}:9432/postgres?sslmode=disable"\n'


@contextlib.contextmanager
def empty_directory():
    """Prints the logs after a failure, and ends all processes."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o755)
        os.chdir(folder)
        try:
            yield
        except Exception:
            for log in Path().glob("*.log"):
                print(f"{log}:", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            raise
        finally:
            while processes:
                process = processes.pop()
                # PostgreSQL must end its children.
                process.send_signal(signal.SIGKILL if process.args[0] == TIDEGATE else signal.SIGQUIT)
                process.wait()


def check_embedded_broker():
    release = Release(edge="edge.hostNetwork=true,edge.httpsPort=9443")
    release.check_exposed(API_PORT)
    release.check_exposed(BROKER_PORT)
    release.join_gateway()
    release.wait_stored("files")
    release.check_volumes_and_backup()


def check_workers():
    release = Release(workers=3, sink=start_database(), init_options=start_cluster())
    release.check_exposed(API_PORT)
    wait("the workers' share of the partitions", lambda: any(lane["elsewhere"] == 3 for lane in release.get("/v1/status")["lanes"]))
    release.join_gateway()
    release.wait_stored("postgres")
    for worker in release.workers:
        assert "tidegate_cloud_stored_total" in request(worker.url("http") + "/metrics", release.token)
        assert {"ca.key", "controller.key", "pulsar.key"}.isdisjoint(os.listdir(worker.path("/etc/tidegate/cloud")))
    release.check_volumes_and_backup()


signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
for check in (check_embedded_broker, check_workers):
    with empty_directory():
        check()
