"""Posts events to a gateway in HTTP batches. A batch is on the gateway's disk when it answers."""

import http.client
import json
import time
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any
from urllib.parse import urlsplit

BATCH = 200  # events; each waits for the scores of those before it in its batch
ATTEMPTS = 20  # per batch, 0.25 s apart; a busy gateway answers 429 or 503
TIMEOUT_SECONDS = 60


class Refused(Exception):
    """The gateway did not accept a batch."""


def batches(events: Iterable[dict[str, Any]], size: int = BATCH) -> Iterator[list[dict[str, Any]]]:
    """Yields the events in lists of at most `size`."""
    rest = iter(events)
    while batch := list(islice(rest, size)):
        yield batch


class Sender:
    """A persistent connection to one gateway."""

    def __init__(self, url: str) -> None:
        self.address = urlsplit(url).netloc
        self.connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_SECONDS)

    def post(self, batch: list[dict[str, Any]]) -> int:
        """Sends one batch, with retries, and returns the number of accepted events."""
        body = json.dumps(batch, separators=(",", ":")).encode()
        reason = ""
        for _ in range(ATTEMPTS):
            try:
                self.connection.request(
                    "POST", "/v1/events", body, {"content-type": "application/cloudevents-batch+json"}
                )
                answer = self.connection.getresponse()
                text = answer.read()
            except OSError as error:
                self.connection.close()
                reason = str(error)
            else:
                if answer.status < 300:
                    return int(json.loads(text)["accepted"])
                reason = f"{answer.status} {text.decode(errors='replace')[:300]}"
                if answer.status not in (429, 503):
                    break
            time.sleep(0.25)
        raise Refused(f"{self.address} did not accept the events: {reason}")


def post_all(url: str, events: Iterable[dict[str, Any]]) -> int:
    """Sends all events and returns how many were accepted."""
    sender = Sender(url)
    return sum(sender.post(batch) for batch in batches(events))
