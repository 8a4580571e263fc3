"""Publishes and reads the messages of a topic."""

import base64
import secrets
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass

from ._checkpoint import Confirm, encode_confirm
from ._request import SUBSCRIBE_PATH
from ._transport import Transport, log


@dataclass(frozen=True)
class Message:
    """A message from Client.subscribe, or a gap where the cluster no longer has the messages."""

    data: bytes | None  # None for a gap
    position: str  # covers this message and all that the subscriber read before it


def publish(transport: Transport, topic: str, data: bytes, after: str, confirm: Confirm | None) -> str:
    if not isinstance(data, bytes):
        raise TypeError(f"data must be bytes, not {type(data).__name__}")

    body = {
        "topic": topic,
        "payload": base64.b64encode(data).decode(),
        "after": after,
        "confirm": encode_confirm(confirm),
        "publisher": secrets.token_hex(16),  # lets members recognize a retry
        "count": 1,
    }
    response = transport.call("/v1/publish", body, purpose=f"publish to {topic!r}")
    return str(response.body["position"])


def subscribe(transport: Transport, topic: str, position: str) -> Iterator[Message]:
    def path() -> str:
        query = urllib.parse.urlencode({"topic": topic, "from": position, "follow": "true"})
        return f"{SUBSCRIBE_PATH}?{query}"

    last_gap = None  # a reopened stream may report lost messages again
    for line in transport.follow(path, f"subscribe to {topic!r}"):
        if "error" in line:
            log.warning("resuming the subscription to %r: %s", topic, line["error"]["message"])
            continue

        event = line["result"]
        position = event["position"]
        if event["message"]:
            yield Message(base64.b64decode(event["message"]["payload"]), position)
        elif event["missed"] and event["missed"] != last_gap:
            last_gap = event["missed"]
            yield Message(None, position)
