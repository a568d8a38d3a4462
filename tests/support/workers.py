"""Reads a topic with three Key_Shared workers of different speeds, using Pulsar's official client.

usage: workers.py SERVICE_URL TOPIC COUNT
Prints "ready" once all workers have subscribed. Then prints one line per event, when its work is done:
worker, key, ce_subject and tg_seq, separated by tabs. Ends after COUNT events, or after 120 s without one.
"""
import sys
import threading
import time

import pulsar

SECONDS_PER_EVENT = (0, 0.0003, 0.001)
service, topic, count = sys.argv[1:]
client = pulsar.Client(service, logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error))
lock, left, last_event = threading.Lock(), int(count), time.monotonic()


def work(number, consumer):
    global left, last_event
    while left > 0 and time.monotonic() - last_event < 120:
        try:
            message = consumer.receive(100)
        except pulsar.Timeout:
            continue
        time.sleep(SECONDS_PER_EVENT[number])
        properties = message.properties()
        with lock:
            print(number, message.partition_key(), properties["ce_subject"], properties["tg_seq"], sep="\t")
            left, last_event = left - 1, time.monotonic()
        consumer.acknowledge(message)


# Fixed names give each run the same hash ring.
consumers = [
    client.subscribe(topic, "workers", consumer_type=pulsar.ConsumerType.KeyShared, consumer_name=f"worker-{number}")
    for number in range(len(SECONDS_PER_EVENT))]
print("ready", flush=True)
threads = [threading.Thread(target=work, args=worker) for worker in enumerate(consumers)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
client.close()
