"""Three nodes that reach each other through proxies, which delay, limit and count their traffic."""
import math
import queue
import signal
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass

from common import Server, free_addresses


@dataclass
class Links:
    """`delay` is in seconds, one way. `rate` is in bytes per second, for each connection and direction."""
    delay: float = 0
    rate: float = math.inf
    carried_bytes: int = 0


def in_background(work: Callable[..., None], *args: object) -> None:
    def run() -> None:
        with suppress(OSError):  # the nodes are killed at the end
            work(*args)

    threading.Thread(target=run, daemon=True).start()


def forward(source: socket.socket, sink: socket.socket, links: Links) -> None:
    """Delays each byte, without limiting the bytes in flight."""
    chunks: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def send() -> None:
        while (chunk := chunks.get())[1]:
            if (early := chunk[0] - time.monotonic()) > 0:
                time.sleep(early)
            sink.sendall(chunk[1])
        sink.shutdown(socket.SHUT_WR)

    in_background(send)
    busy_until = 0.0
    try:
        while data := source.recv(1 << 20):
            links.carried_bytes += len(data)
            busy_until = max(busy_until, time.monotonic()) + len(data) / links.rate
            chunks.put((busy_until + links.delay, data))
    finally:
        chunks.put((0, b""))


def proxy(listener: socket.socket, target: str, links: Links) -> None:
    host, port = target.split(":")
    while True:
        near, _ = listener.accept()
        try:
            far = socket.create_connection((host, int(port)))
        except ConnectionRefusedError:
            near.close()
            continue
        for source, sink in ((near, far), (far, near)):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            in_background(forward, source, sink, links)


def linked_nodes(stack: ExitStack, binary: str, folder: str, links: Links) -> list[Server]:
    """A cluster that is killed when `stack` ends."""
    listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
    advertised, hidden = [f"127.0.0.1:{it.getsockname()[1]}" for it in listeners], free_addresses(3)

    def start(at: int) -> Server:
        in_background(proxy, listeners[at], hidden[at], links)
        peers = ["--peer-listen", hidden[at], "--peer-advertise", advertised[at], "--seeds", ",".join(advertised)]
        node = Server(binary, "--node-id", str(at + 1), *peers, data=f"{folder}/{at}")
        stack.callback(node.end, signal.SIGKILL)
        return node

    with ThreadPoolExecutor(3) as pool:
        nodes = list(pool.map(start, range(3)))
    nodes[0].command("cluster", "health", "--wait")
    return nodes
