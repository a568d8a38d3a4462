"""Sends one message of each kind that Pulsar's Python client can write. The property `case` names the kind.

usage: producer.py SERVICE_URL TOPIC
"""

import json
import random
import sys

import _pulsar
import pulsar
from pulsar.schema import Integer, JsonSchema, Record


class Reading(Record):
    t = Integer()


url, topic = sys.argv[1:]
client = pulsar.Client(url, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
results = []


def done(result, _):
    results.append(result)


def send(producer, case, content, **options):
    producer.send_async(content, done, properties={"case": case}, **options)


for mode, options in [("single", {}), ("batch", {"batching_enabled": True, "batching_max_publish_delay_ms": 60_000})]:
    for kind in ["NONE", "LZ4", "ZLib", "ZSTD", "SNAPPY"]:
        producer = client.create_producer(topic, compression_type=getattr(pulsar.CompressionType, kind), **options)
        send(producer, f"{mode} {kind}", b"open " * 100, partition_key="press-7")
        producer.flush()
    producer = client.create_producer(topic, **options)
    # The C++ client beneath takes any bytes as a key or a property.
    latin = _pulsar.MessageBuilder().content(b"1").partition_key(b"caf\xe9").property("unit", b"\xb0C")
    producer._producer.send_async(latin.property("case", f"{mode} latin-1").build(), done)
    send(producer, f"{mode} no key", b"1")
    send(producer, f"{mode} ordering key", b"1", ordering_key="press-7")
    send(producer, f"{mode} both keys", b"1", partition_key="press-7", ordering_key="line-1")
    send(producer, f"{mode} null", None)
    send(producer, f"{mode} milliseconds", b"1", event_timestamp=1_700_000_000_000)
    send(producer, f"{mode} microseconds", b"1", event_timestamp=1_700_000_000_000_000)
    producer.flush()

# Larger than the broker's limit of 5 MiB, even when compressed.
large = json.dumps({"image": random.Random(1).randbytes(6 << 20).hex()}).encode()
producer = client.create_producer(topic, chunking_enabled=True, compression_type=pulsar.CompressionType.ZSTD)
send(producer, "chunked", large)
producer.flush()

producer = client.create_producer(topic, schema=JsonSchema(Reading))
send(producer, "schema", Reading(t=1))
producer.flush()

client.close()
assert all(result == pulsar.Result.Ok for result in results), results
