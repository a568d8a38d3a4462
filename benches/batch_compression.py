"""What compression of batches saves and costs: `python3 benches/batch_compression.py`, with the packages lz4 and zstandard.

Batches as the uplink makes them: up to 128 KiB of readings of 50 devices, each with the attributes that travel with an event and a
UUID that cannot be compressed. The processor time is that of the same C libraries that Tidegate is built with.
"""

import json
import random
import struct
import time
import uuid

import lz4.block
import zstandard

BATCHES = 100


def varint(n):
    out = b""
    while n >= 0x80:
        out, n = out + bytes([n & 0x7F | 0x80]), n >> 7
    return out + bytes([n])


def field(number, value):
    return bytes([number << 3 | 2]) + varint(len(value)) + value


def entry(n, samples):
    """SingleMessageMetadata and data, as src/edge/uplink/wire/mod.rs writes them."""
    device, ms = f"press-{n % 50}", 1_765_000_000_000 + 7 * n
    reading = {"temperature": round(random.gauss(21, 2), 2), "humidity": round(random.gauss(48, 5), 1)}
    reading["vibration"] = [round(random.gauss(0, 0.1), 4) for _ in range(samples)]
    data = json.dumps(reading, separators=(",", ":")).encode()
    properties = {
        "tg_stream": "press-7.0123456789abcdef.telemetry",
        "tg_seq": str(n),
        "ce_specversion": "1.0",
        "ce_id": str(uuid.UUID(int=ms << 80 | 7 << 76 | random.getrandbits(76))),
        "ce_source": f"/devices/{device}",
        "ce_type": "reading",
        "ce_time": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(ms / 1000)) + f".{ms % 1000:03}Z",
        "ce_subject": device,
        "content-type": "application/json",
    }
    metadata = b"".join(field(1, field(1, k.encode()) + field(2, v.encode())) for k, v in properties.items())
    metadata += field(2, device.encode()) + b"\x28" + varint(ms) + b"\x18" + varint(len(data)) + b"\x40" + varint(n)
    return struct.pack(">I", len(metadata)) + metadata + data


def main():
    random.seed(7)
    compressors = {"lz4": lambda batch: lz4.block.compress(batch, store_size=False)}
    for level in (1, 3, 6):
        compressors[f"zstd, level {level}"] = zstandard.ZstdCompressor(level=level).compress
    for samples in (0, 40):
        batches, events = [], 0
        while len(batches) < BATCHES:
            batch = b""
            while len(batch) < 127 << 10:
                batch, events = batch + entry(events, samples), events + 1
            batches.append(batch)
        print(f"{sum(map(len, batches)) / events:.0f} bytes an event, {events // BATCHES} events a batch")
        for name, compress in compressors.items():
            best = float("inf")
            for _ in range(5):
                begun = time.process_time()
                out = [compress(batch) for batch in batches]
                best = min(best, time.process_time() - begun)
            print(f"  {name}: {sum(map(len, out)) / events:.0f} bytes, {best / events * 1e6:.2f} µs an event")


main()
