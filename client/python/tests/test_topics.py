import json
import math
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import PATIENCE, Cluster, Proxy, lose_response

import coordd
from coordd._request import Member


def test_retried_publish_is_delivered_once_and_in_order(client: coordd.Client, proxy: Proxy, name: str) -> None:
    proxy.once("publish", lose_response)
    position = coordd.Client(proxy.url).publish(name, b"first", confirm="all")

    messages = client.subscribe(name)
    first = next(messages)
    assert first.data == b"first"

    coordd.Client(proxy.url).publish(name, b"", after=position)
    assert proxy.sent("publish")[-1]["after"] == position
    assert next(messages).data == b""
    assert next(client.subscribe(name, start=first.position)).data == b""


def test_subscription_leaves_a_silent_member(client: coordd.Client, cluster: Cluster, name: str) -> None:
    position = client.publish(name, b"missed")
    client.publish(name, b"next", after=position)
    gap = {"result": {"position": position, "message": None, "missed": {"range": position, "messages": "1"}}}

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        listener.settimeout(PATIENCE)
        subscriber = coordd.Client(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=5)
        subscriber._transport._discover_at = math.inf
        messages = subscriber.subscribe(name)
        first = pool.submit(lambda: next(messages))

        with listener.accept()[0] as conn:
            conn.sendall(f"HTTP/1.1 200 OK\r\n\r\n{json.dumps(gap)}\n".encode())
            assert first.result() == coordd.Message(None, position)

            subscriber._transport._discovered = [Member(cluster.url, tls=False)]
            assert next(messages).data == b"next"


def test_invalid_position_is_not_retried(client: coordd.Client, name: str) -> None:
    with pytest.raises(coordd.Error) as raised:
        next(client.subscribe(name, start="?"))
    assert raised.value.code == "INVALID"
