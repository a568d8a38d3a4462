#!/usr/bin/env python3
"""Reads the fleet's events from Pulsar as CloudEvents, and prints one line for each.

  consumer.py pulsar+ssl://pulsar.example:6651 [TENANT]

PULSAR_TOKEN holds the token of a role that may consume the topic, and PULSAR_CA_FILE names the cluster's CA.
docs/reference/http.md describes the messages.

Requires pulsar-client and cloudevents 2."""
import logging, os, sys
import pulsar
from cloudevents.core.bindings import kafka
from cloudevents.core.exceptions import CloudEventValidationError

url = sys.argv[1]
tenant = sys.argv[2] if len(sys.argv) > 2 else "tidegate"
token = os.environ.get("PULSAR_TOKEN")
client = pulsar.Client(url, authentication=pulsar.AuthenticationToken(token) if token else None,
                       tls_trust_certs_file_path=os.environ.get("PULSAR_CA_FILE"), tls_validate_hostname=True,
                       logger=logging.getLogger("pulsar"))
# Key_Shared keeps each device's events in order, also if several copies of this program run.
consumer = client.subscribe(f"persistent://{tenant}/telemetry/telemetry", "example",
                            consumer_type=pulsar.ConsumerType.KeyShared,
                            initial_position=pulsar.InitialPosition.Earliest)

while True:
    message = consumer.receive()
    # The properties have the names that CloudEvents defines for Kafka's headers.
    headers = {name: value.encode() for name, value in message.properties().items()}
    try:
        event = kafka.from_binary_event(kafka.KafkaMessage(headers, None, message.data()))
    except (CloudEventValidationError, ValueError) as error:
        print(f"skipped {message.message_id()}: {error}", file=sys.stderr)
    else:
        if event.get_type() != "tidegate.probe":
            print(event.get_time().isoformat(), event.get_source(), event.get_type(), event.get_data(), flush=True)
    consumer.acknowledge(message)
