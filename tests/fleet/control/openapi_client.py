"""Generates clients for a gateway and its server with openapi-python-client, and uses them.

usage: openapi_client.py GATEWAY_URL GATEWAY_TOKEN SERVER_URL SERVER_TOKEN SERVER_CA_FILE    (in an empty directory)

The gateway press-7 must have joined the server.
"""
import importlib
import io
import json
import pkgutil
import re
import ssl
import subprocess
import sys
import time
from pathlib import Path

import httpx

gateway_url, gateway_token, server_url, server_token, ca_file = sys.argv[1:]
tls = ssl.create_default_context(cafile=ca_file)
sys.path.insert(0, ".")

# The generator has no code for these bodies. Their operations work with the other media types, or return the bytes.
UNSUPPORTED = r"Unsupported content.type (application/(x-ndjson|openmetrics-text)|text/(csv|plain)|\*/\*)"
PATIENCE_S = 180


def generate(package, url, token):
    """Returns a function that calls an operation by its ID, and the module with the client's models."""
    document = httpx.get(f"{url}/openapi.json", verify=tls, trust_env=False, timeout=PATIENCE_S).json()
    Path("openapi.json").write_text(json.dumps(document))
    Path("config.yml").write_text("post_hooks: [] # they only format the code")
    options = ["--path", "openapi.json", "--config", "config.yml", "--meta", "none", "--output-path", package]
    done = subprocess.run([sys.executable, "-m", "openapi_python_client", "generate", *options], capture_output=True, text=True)
    output = done.stdout + done.stderr
    assert done.returncode == 0 and "Unable to" not in output, output
    assert output.count("WARNING") == len(re.findall(UNSUPPORTED, output)), output

    api = importlib.import_module(f"{package}.api.default")
    modules = {
        module.name.replace("_", ""): importlib.import_module(f"{api.__name__}.{module.name}")
        for module in pkgutil.iter_modules(api.__path__)
    }
    ids = [operation["operationId"].lower() for path in document["paths"].values() for operation in path.values()]
    assert sorted(ids) == sorted(modules), set(ids) ^ set(modules)
    client = importlib.import_module(package).AuthenticatedClient(
        url, token, verify_ssl=tls, timeout=PATIENCE_S, httpx_args={"trust_env": False}, raise_on_unexpected_status=True
    )

    def call(operation_id, *arguments, **keywords):
        response = modules[operation_id.lower()].sync_detailed(*arguments, client=client, **keywords)
        assert response.status_code < 300, f"{operation_id}: {response.status_code} {response.content}"
        return response.parsed

    return call, importlib.import_module(f"{package}.models")


def wait(what, look):
    end = time.monotonic() + PATIENCE_S
    while not look():
        assert time.monotonic() < end, f"timed out waiting for {what}"
        time.sleep(0.2)


gateway, gateway_models = generate("gateway_client", gateway_url, gateway_token)
server, server_models = generate("server_client", server_url, server_token)

gateway("postDeviceEvents", "oven", body=gateway_models.EventData.from_dict({"temperature": 21.5}))
event = {"specversion": "1.0", "id": "1", "source": "/line-1", "type": "reading", "subject": "oven", "data": {"temperature": 22}}
gateway("postEvents", body=gateway_models.CloudEvent.from_dict(event))
gateway("setConfig", "oven", body=importlib.import_module("gateway_client.types").File(io.BytesIO(b"target=180")))
assert gateway("getConfig", "oven").payload.read() == b"target=180"
command = gateway("sendCommand", "oven", body=gateway_models.CommandRequest(name="heat", data={"to": 180}))
assert gateway("getCommand", "oven", command.id).data == {"to": 180}
assert gateway("getStatus").lanes[0].link.state in gateway_models.LinkState
for operation_id in ("listDevices", "getStatusHistory", "checkReadiness"):
    gateway(operation_id)

wait("the events", lambda: server("getAudit").totals.delivered >= 2)
wait("the device", lambda: server("listDevices").items)
hour = {"from_": time.strftime("%FT%TZ", time.gmtime(time.time() - 3600)), "to": time.strftime("%FT%TZ", time.gmtime(time.time() + 60))}
oven = {"gateway": "press-7", "device": "oven", **hour}
wait("the stored events", lambda: {"temperature": 22} in [item.get("data") for item in server("listEvents", **oven).items])
wait("the series", lambda: server("getSeries", **oven).series)
assert b"21.5" in server("exportEvents", format_="csv", **oven).payload.read()
assert server("getOperator").role is server_models.Role.ADMIN
server("setGateway", "press-7", body=server_models.SetRequest(name="Bakery"))
wait("the new name", lambda: server("getGateway", "press-7").name == "Bakery")
logs = server_models.GatewayActionLogs.from_dict({"logs": {"since_s": 60}})
for action in (logs, server_models.GatewayActionType0.CONFIGURATION):
    server("sendRequest", "press-7", body=server_models.GatewayActionRequest(action=action))
for operation_id in ("getStatus", "listGateways", "listSites", "listAlerts", "listRules", "listJoinTokens", "getOperatorLog"):
    server(operation_id)
