"""A mobile carrier that works on IP packets, so that the kernel's TCP meets its faults.

    carrier.py NUMBER [SETTING=VALUE …]

Needs root, and must run in a network namespace that stands for the center. It gives the center the addresses 192.0.2.1
and 2001:db8::1, and creates a site behind the carrier. NUMBER, from 1 to 200, tells several sites apart. The site's DNS
answers every name with the center's addresses. Run a program there with `nsenter --target PID --net --mount --wd=DIR`,
where PID is this process.

Each line on standard input changes settings, and may be empty. The answer is one line: the IP bytes that the site has
sent and received so far. One such line also says that the site is ready. The carrier ends with its input.
"""

import asyncio
import contextlib
import ctypes
import dataclasses
import fcntl
import os
import random
import socket
import struct
import subprocess
import sys
import tempfile

CENTER = {4: "192.0.2.1", 6: "2001:db8::1"}
CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
TCP, SYN = 6, 0x02
# The record type of each IP version (RFC 1035 and RFC 3596).
RECORDS = {1: socket.inet_pton(socket.AF_INET, CENTER[4]), 28: socket.inet_pton(socket.AF_INET6, CENTER[6])}


@dataclasses.dataclass
class Settings:
    mtu: int = 1500  # Larger packets vanish without an ICMP message. The interfaces always say 1,500.
    round_trip_ms: int = 0
    kbit: int = 0  # per second in each direction; 0 is unlimited
    queue_bytes: int = 32_000  # A packet that finds this much waiting before it is dropped.
    loss_percent: float = 0  # in each direction; 100 is an outage
    nat_s: int = 0  # A TCP connection that was idle for so long is cut without a word; 0 is never.
    dns: int = 1  # 0 leaves queries unanswered
    ip: int = 0  # 4 or 6 gives the site only that version. Only the first value counts.
    seed: int = 1  # of the losses. Only the first value counts.

    def change(self, words):
        for name, value in (word.split("=") for word in words):
            setattr(self, name, type(self).__annotations__[name](value))


def ip(*words):
    subprocess.run(["ip", *words], check=True)


def open_interface(name):
    fd = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH", name.encode(), IFF_TUN_NO_PI))
    ip("link", "set", name, "addrgenmode", "none")  # no router solicitations
    ip("link", "set", name, "mtu", "1500", "up")
    ip("link", "set", "lo", "up")
    return fd


def add_route(address, interface):
    # Debian and Raspberry Pi OS use CUBIC, whatever this machine's kernel prefers.
    ip("route", "add", address, "dev", interface, "congctl", "cubic")


def add_address(address, interface):
    ip("address", "replace", address, "dev", interface, *(["nodad"] if ":" in address else []))


def tcp_header(packet):
    """Returns the TCP header and what follows it, or None for another protocol."""
    if packet[0] >> 4 == 4:
        protocol, start = packet[9], (packet[0] & 15) * 4
    else:
        protocol, start = packet[6], 40
    return packet[start:] if protocol == TCP else None


class Direction:
    """One direction of the link: a queue in front of a line with a rate, a delay and losses."""

    def __init__(self, settings, fd):
        self.settings, self.fd = settings, fd
        self.random = random.Random(f"{settings.seed} {fd}")
        self.free_at = self.last_arrival = 0.0
        self.carried_bytes = 0

    def carry(self, packet):
        settings, loop = self.settings, asyncio.get_running_loop()
        now = loop.time()
        if len(packet) > settings.mtu:
            return
        if settings.kbit:
            bytes_per_second = settings.kbit * 125
            if (self.free_at - now) * bytes_per_second > settings.queue_bytes:
                return
            self.free_at = max(self.free_at, now) + len(packet) / bytes_per_second
        if self.random.random() * 100 < settings.loss_percent:
            return
        arrival = max(self.free_at, now) + settings.round_trip_ms / 2000
        # Timers with the same time run in any order, and the link keeps the order of its packets.
        self.last_arrival = max(arrival, self.last_arrival + 1e-6)
        loop.call_at(self.last_arrival, self.deliver, packet)

    def deliver(self, packet):
        self.carried_bytes += len(packet)
        os.write(self.fd, packet)


class Carrier:
    def __init__(self, settings, center_fd, site_fd):
        self.settings = settings
        self.up, self.down = Direction(settings, center_fd), Direction(settings, site_fd)
        self.sent_bytes = 0
        self.last_used = {}  # by the site's port

    def from_site(self, packet):
        self.sent_bytes += len(packet)
        header = tcp_header(packet)
        if header and header[13] & SYN:
            self.last_used[header[:2]] = asyncio.get_running_loop().time()
        if not header or self.is_remembered(header[:2]):
            self.up.carry(packet)

    def from_center(self, packet):
        header = tcp_header(packet)
        if not header or self.is_remembered(header[2:4]):
            self.down.carry(packet)

    def is_remembered(self, port):
        """Returns whether the NAT knows this connection, and then notes that it was used."""
        now = asyncio.get_running_loop().time()
        if self.settings.nat_s and now - self.last_used.get(port, now) > self.settings.nat_s:
            return False
        self.last_used[port] = now
        return True

    def answer_query(self, resolver):
        query, client = resolver.recvfrom(512)
        if not self.settings.dns:
            return
        question = query[12 : query.index(0, 12) + 5]
        record_type = int.from_bytes(question[-4:-2], "big")
        address = RECORDS.get(record_type, b"")
        header = query[:2] + struct.pack("!5H", 0x8180, 1, 1 if address else 0, 0, 0)
        record = struct.pack("!HHHIH", 0xC00C, record_type, 1, 60, len(address)) + address
        resolver.sendto(header + question + (record if address else b""), client)

    def report(self):
        print(self.sent_bytes, self.down.carried_bytes, flush=True)


def on_packet(fd, handle):
    def drain():
        with contextlib.suppress(BlockingIOError):
            while True:
                handle(os.read(fd, 2000))

    asyncio.get_running_loop().add_reader(fd, drain)


def enter_site(name_server):
    if ctypes.CDLL(None).unshare(CLONE_NEWNET | CLONE_NEWNS):
        sys.exit("cannot create namespaces; run this as root")
    subprocess.run(["mount", "--make-rslave", "/"], check=True)
    with tempfile.NamedTemporaryFile("w") as file:
        print("nameserver", name_server, file=file, flush=True)
        os.chmod(file.name, 0o644)
        subprocess.run(["mount", "--bind", file.name, "/etc/resolv.conf"], check=True)


async def main(number, words):
    settings = Settings()
    settings.change(words)
    versions = [settings.ip] if settings.ip else [4, 6]
    site = {4: f"198.51.100.{number}", 6: f"2001:db8:{number}::2"}
    name_server = {4: f"203.0.113.{number}", 6: f"2001:db8:{number}::53"}[versions[0]]

    center_fd = open_interface(f"site{number}")
    add_address(name_server, "lo")
    for version in versions:
        add_address(CENTER[version], "lo")
        add_route(site[version], f"site{number}")
    resolver = socket.socket(socket.AF_INET6 if versions[0] == 6 else socket.AF_INET, socket.SOCK_DGRAM)
    resolver.bind((name_server, 53))

    enter_site(name_server)
    site_fd = open_interface("cell")
    for version in versions:
        add_address(site[version], "cell")
        add_route({4: "0.0.0.0/0", 6: "::/0"}[version], "cell")

    carrier, loop = Carrier(settings, center_fd, site_fd), asyncio.get_running_loop()
    on_packet(site_fd, carrier.from_site)
    on_packet(center_fd, carrier.from_center)
    loop.add_reader(resolver, carrier.answer_query, resolver)
    carrier.report()
    while line := await asyncio.to_thread(sys.stdin.readline):
        settings.change(line.split())
        carrier.report()


asyncio.run(main(int(sys.argv[1]), sys.argv[2:]))
