"""Checks a broker with Pulsar's Python client. The Go and Java programs in tests/clients have the same cases.

usage: clients.py SERVICE_URL NAMESPACE CASE...

Each case uses the empty topic NAMESPACE/CASE. The topic `partitioned` has three partitions. The cases `deduplication` and
`reconnect` need deduplication. `reconnect` prints "kill" and "start", and expects a line on its input when that is done.
"""

import random
import sys
import time

import pulsar
from pulsar import ConsumerType, MessageId
from pulsar.schema import Integer, JsonSchema, Record, String

WAIT_MS = 90_000
KEYS = 50
# Only flush() ends a batch.
BATCHES = {"batching_enabled": True, "batching_max_publish_delay_ms": 600_000}


def same(found, expected):
    assert found == expected, f"expected {expected!r:.500}, found {found!r:.500}"


def refused(error, action):
    try:
        action()
    except error:
        return
    raise AssertionError(f"expected {error.__name__}")


def subscribe(topic, kind=ConsumerType.Exclusive, **options):
    return client.subscribe(topic, "test", kind, initial_position=pulsar.InitialPosition.Earliest, **options)


def send_all(producer, messages):
    """Sends (content, options) pairs without waiting in between. Returns a function that waits for their IDs."""
    receipts = {}
    for n, (content, options) in enumerate(messages):
        producer.send_async(content, lambda result, id, n=n: receipts.update({n: (result, place(id))}), **options)

    def wait():
        producer.flush()
        deadline = time.monotonic() + WAIT_MS / 1000
        while len(receipts) < len(messages) and time.monotonic() < deadline:
            time.sleep(0.005)
        same([result for result, _ in receipts.values()], [pulsar.Result.Ok] * len(messages))
        return [receipts[n][1] for n in range(len(messages))]

    return wait


def numbered(numbers):
    return [(b"%d" % n, {"partition_key": f"key-{n % KEYS}"}) for n in numbers]


def send(producer, numbers):
    return send_all(producer, numbered(numbers))()


def place(id):
    return id.ledger_id(), id.entry_id(), id.batch_index()


def receive(consumer, count):
    return [consumer.receive(WAIT_MS) for _ in range(count)]


def receive_any(consumers, count):
    """Receives and acknowledges from whichever consumer has a message. Returns (consumer, message) pairs."""
    found, deadline = [], time.monotonic() + WAIT_MS / 1000
    while len(found) < count:
        assert time.monotonic() < deadline, f"received {len(found)} of {count}"
        for consumer in consumers:
            try:
                found.append((consumer, consumer.receive(5)))
                consumer.acknowledge(found[-1][1])
            except pulsar.Timeout:
                pass
    return found


def numbers(messages):
    return [int(message.data()) for message in messages]


def expect(consumer, expected):
    messages = receive(consumer, len(expected))
    same(numbers(messages), list(expected))
    return messages


def expect_order_per_key(messages, expected):
    same(sorted(numbers(messages), key=lambda n: n % KEYS), sorted(expected, key=lambda n: n % KEYS))


def read_all(topic, start=MessageId.earliest, **options):
    reader, messages = client.create_reader(topic, start, **options), []
    while reader.has_message_available():
        messages.append(reader.read_next(WAIT_MS))
    reader.close()
    return messages


def metadata(topic):
    consumer = subscribe(topic)
    options = {"partition_key": "press-7", "ordering_key": "line-1", "properties": {"unit": "°C"}, "event_timestamp": 1234}
    for name, batches in [("single", {}), ("batch", BATCHES)]:
        producer = client.create_producer(topic, producer_name=name, **batches)
        ids = send_all(producer, [(b"\x00\xff", options), (b"", {})])()
        full, empty = receive(consumer, 2)
        same((full.data(), full.partition_key(), full.ordering_key()), (b"\x00\xff", "press-7", "line-1"))
        same((full.properties(), full.event_timestamp(), full.producer_name()), ({"unit": "°C"}, 1234, name))
        same((empty.data(), empty.properties()), (b"", {}))
        same([place(full.message_id()), place(empty.message_id())], ids)


def batches(topic):
    # A batch is larger than the consumer's queue, so the broker must send more messages than it has permits.
    consumer, producer = subscribe(topic, receiver_queue_size=10), client.create_producer(topic, **BATCHES)
    for first in (0, 100, 200):
        send(producer, range(first, first + 100))
    messages = expect(consumer, range(300))
    same([message.message_id().batch_index() for message in messages], list(range(100)) * 3)
    # The second batch lacks one acknowledgment, so only that batch comes again.
    for message in messages[:100] + messages[101:]:
        consumer.acknowledge(message)
    consumer.close()
    send(producer, [300])
    expect(subscribe(topic), [*range(100, 200), 300])


def compression(topic):
    consumer = subscribe(topic)
    for kind in ["LZ4", "ZLib", "ZSTD", "SNAPPY"]:
        for batches in [{}, BATCHES]:
            producer = client.create_producer(topic, compression_type=getattr(pulsar.CompressionType, kind), **batches)
            content = kind.encode() * 2000
            send_all(producer, [(content, {})] * 3)()
            same([message.data() for message in receive(consumer, 3)], [content] * 3)


def chunking(topic):
    consumer, large = subscribe(topic), random.Random(1).randbytes(6 << 20)
    refused(pulsar.MessageTooBig, lambda: client.create_producer(topic).send(large))
    producer = client.create_producer(topic, chunking_enabled=True)
    producer.send(large)
    producer.send(b"1")
    message = consumer.receive(WAIT_MS)
    same(message.data(), large)
    expect(consumer, [1])


def schemas(topic):
    class Reading(Record):
        unit = String()
        value = Integer()

    consumer = subscribe(topic, schema=JsonSchema(Reading))
    client.create_producer(topic, schema=JsonSchema(Reading)).send(Reading(unit="bar", value=180))
    reading = consumer.receive(WAIT_MS).value()
    same((reading.unit, reading.value), ("bar", 180))


def readers(topic):
    same(read_all(topic), [])
    producer = client.create_producer(topic, **BATCHES)
    send(producer, range(5))
    send(producer, range(5, 10))
    messages = read_all(topic)
    same(numbers(messages), list(range(10)))
    same(numbers(read_all(topic, messages[6].message_id())), [7, 8, 9])
    same(numbers(read_all(topic, messages[6].message_id(), start_message_id_inclusive=True)), [6, 7, 8, 9])
    latest = client.create_reader(topic, MessageId.latest)
    send(producer, [10])
    same(latest.read_next(WAIT_MS).data(), b"10")


def exclusive(topic):
    consumer, producer = subscribe(topic), client.create_producer(topic)
    refused(pulsar.ConsumerBusy, lambda: subscribe(topic))
    send(producer, range(6))
    for message in expect(consumer, range(6))[::2]:
        consumer.acknowledge(message)
    consumer.close()
    consumer = subscribe(topic)
    expect(consumer, [1, 3, 5])
    consumer.unsubscribe()
    expect(subscribe(topic), range(6))


def shared(topic):
    leaving, staying = [subscribe(topic, ConsumerType.Shared, receiver_queue_size=5) for _ in range(2)]
    send(client.create_producer(topic), range(40))
    done, _ = receive(leaving, 2)
    first = receive(staying, 2)
    leaving.acknowledge(done)
    leaving.close()
    same(sorted(numbers([done, *first, *receive(staying, 37)])), list(range(40)))


def failover(topic):
    consumers = [subscribe(topic, ConsumerType.Failover, consumer_name=name) for name in "ab"]
    producer = client.create_producer(topic)
    send(producer, [0])
    [(active, _)] = receive_any(consumers, 1)
    send(producer, range(1, 10))
    for message in expect(active, range(1, 10))[:4]:
        active.acknowledge(message)
    consumers.remove(active)
    # The standby gets nothing yet. The wait also keeps Pulsar from skipping; see src/cloud/store/contiguity.rs.
    refused(pulsar.Timeout, lambda: consumers[0].receive(2000))
    active.close()
    expect(consumers[0], range(5, 10))


def key_shared(topic):
    first, producer = subscribe(topic, ConsumerType.KeyShared), client.create_producer(topic)
    send(producer, range(100))
    held = expect(first, range(100))
    second = subscribe(topic, ConsumerType.KeyShared)
    send(producer, range(100, 200))
    # The first consumer still works on every key.
    refused(pulsar.Timeout, lambda: second.receive(300))
    for message in held:
        first.acknowledge(message)
    found = receive_any([first, second], 100)
    expect_order_per_key([message for _, message in found], range(100, 200))
    owners = {(consumer, message.partition_key()) for consumer, message in found}
    same((len(owners), len({consumer for consumer, _ in owners})), (KEYS, 2))
    send(producer, range(200, 300))
    first.receive(WAIT_MS)
    first.close()
    send(producer, range(300, 400))
    expect_order_per_key(receive(second, 200), range(200, 400))


def seek(topic):
    consumer, producer = subscribe(topic, start_message_id_inclusive=True), client.create_producer(topic)
    for n in range(6):
        send(producer, [n])
        time.sleep(0.002)  # for distinct publish times
    messages = expect(consumer, range(6))
    consumer.acknowledge_cumulative(messages[-1])
    consumer.seek(messages[2].message_id())
    expect(consumer, range(2, 6))
    consumer.seek(MessageId.earliest)
    expect(consumer, range(6))
    consumer.close()
    consumer = subscribe(topic)
    consumer.seek(messages[4].publish_timestamp())
    expect(consumer, [4, 5])


def cumulative(topic):
    consumer = subscribe(topic)
    ids = send(client.create_producer(topic), range(10))
    same(place(consumer.get_last_message_id())[:2], ids[-1][:2])
    consumer.acknowledge_cumulative(expect(consumer, range(10))[6])
    consumer.close()
    expect(subscribe(topic), [7, 8, 9])


def negative(topic):
    consumer = subscribe(topic, ConsumerType.Shared, negative_ack_redelivery_delay_ms=100)
    send(client.create_producer(topic), range(3))
    message = expect(consumer, range(3))[1]
    for count in (1, 2):
        consumer.negative_acknowledge(message)
        [message] = expect(consumer, [1])
        same(message.redelivery_count(), count)


def partitioned(topic):
    same(len(client.get_topic_partitions(topic)), 3)
    consumer = subscribe(topic)
    send(client.create_producer(topic), range(200))
    messages = receive(consumer, 200)
    expect_order_per_key(messages, range(200))
    same(len({message.topic_name() for message in messages}), 3)


def deduplication(topic):
    producer = client.create_producer(topic, producer_name="press")
    refused(pulsar.ProducerBusy, lambda: client.create_producer(topic, producer_name="press"))
    for n in (0, 1, 2, 1, 2, 3):
        producer.send(b"%d" % n, sequence_id=n)
    producer.close()
    producer = client.create_producer(topic, producer_name="press")
    same(producer.last_sequence_id(), 3)
    for n in (3, 4):
        producer.send(b"%d" % n, sequence_id=n)
    same(numbers(read_all(topic)), list(range(5)))


def reconnect(topic):
    consumer, producer = subscribe(topic), client.create_producer(topic, send_timeout_millis=0)
    send(producer, range(10))
    expect(consumer, range(10))
    input("kill\n")
    wait = send_all(producer, numbered(range(10, 20)))
    input("start\n")
    wait()
    expect(consumer, range(20))
    same(numbers(read_all(topic)), list(range(20)))


def unsupported(topic):
    """Only for the embedded broker."""
    refused(pulsar.NotAllowedError, lambda: client.create_producer("non-" + topic))
    refused(pulsar.NotAllowedError, lambda: subscribe("non-" + topic))


url, namespace, *cases = sys.argv[1:]
log = pulsar.FileLogger(pulsar.LoggerLevel.Warn, "/dev/stderr")
client = pulsar.Client(url, operation_timeout_seconds=WAIT_MS // 1000, logger=log)
for case in cases:
    globals()[case](f"persistent://{namespace}/{case}")
    print("ok:", case, flush=True)
client.close()
