"""What a token may do, asked of a broker by Pulsar's official client.

usage: may.py SERVICE_URL TOKEN (produce|consume) TOPIC [(produce|consume) TOPIC ...]
Prints "yes" or "no" for each.
"""
import sys

import pulsar

service, token, *wishes = sys.argv[1:]
client = pulsar.Client(service, authentication=pulsar.AuthenticationToken(token), operation_timeout_seconds=10,
                       logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
for action, topic in zip(wishes[::2], wishes[1::2]):
    try:
        if action == "produce":
            client.create_producer(topic).send(b"{}")
        else:
            client.create_reader(topic, pulsar.MessageId.earliest).close()
        print("yes")
    except (pulsar.AuthorizationError, pulsar.NotAllowedError):
        print("no")
client.close()
