"""Checks that a gateway accepts exactly the values that its OpenAPI document allows, and streams what it describes.

usage: openapi_formats.py URL TOKEN
"""
import json
import sys
import urllib.error
import urllib.parse
import urllib.request

import jsonschema_rs

url, token = sys.argv[1:]


def call(path, body=None):
    headers = {"authorization": f"Bearer {token}", "content-type": "application/json"}
    request = urllib.request.Request(url + path, body and json.dumps(body).encode(), headers)
    try:
        return urllib.request.urlopen(request, timeout=60)
    except urllib.error.HTTPError as error:
        return error


document = json.load(call("/openapi.json"))
commands = document["paths"]["/v1/devices/{device}/commands"]
parameters = {parameter["name"]: parameter["schema"] for parameter in commands["get"]["parameters"]}
order = commands["post"]["requestBody"]["content"]["application/json"]["schema"]


def allows(schema, value):
    return jsonschema_rs.Draft202012Validator({**schema, "components": document["components"]}).is_valid(value)


def agree(schema, value, response):
    assert allows(schema, value) == (response.status < 400), f"{value!r} gets {response.status}: {response.read()}"


def quote(text):
    return urllib.parse.quote(text, safe="")


call("/v1/devices/press-7/commands", {"name": "reboot", "id": "1", "data": {"delay": 3}})
for wait in ["30s", "500ms", "1h 30min", "1.5s", "7d", "30", "5m", "PT30S", "30min 1h", "soon", "-1s"]:
    agree(parameters["wait"], wait, call(f"/v1/devices/press-7/commands?wait={quote(wait)}"))
for device in ["press-7", "Gerät 1", "a$", "a" * 256, "a" * 257, "a/b", "a+", "#", "$a", "a\tb"]:
    agree(parameters["device"], device, call(f"/v1/devices/{quote(device)}/commands?wait=0s"))
for field, values in {
    "id": ["a-1_~.x", ".a", "...", "a" * 64, "a" * 65, ".", "..", "a b", "ä", ""],
    "name": ["open valve", "a" * 128, "a" * 129, "", "a\tb"],
    "expires_in": ["10min", "600", "P1D"],
    "datacontenttype": ["text/plain; charset=utf-8", "", "text/ä"],
}.items():
    for value in values:
        body = {"name": "n", field: value}
        agree(order, body, call("/v1/devices/other/commands", body))

stream = call("/v1/devices/press-7/commands")
item = commands["get"]["responses"]["200"]["content"][stream.headers["content-type"]]["x-oai-itemSchema"]
event = {}
while "data" not in event:
    name, _, value = stream.readline().decode().rstrip("\n").partition(": ")
    event[name] = value
assert allows(item, event) and allows(item["properties"]["data"]["contentSchema"], json.loads(event["data"])), event

status = json.load(call("/v1/status"))
assert status["bridges"] and allows({"$ref": "#/components/schemas/Status"}, status), status
