"""The few Kafka requests that benchmarks send themselves, so that no client's retries or backoff are measured."""
import socket
import struct
import time

from common import Server

NOT_LEADER = 6


def crc32c(data: bytes) -> int:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return crc ^ 0xFFFFFFFF


def batch(producer: int, sequence: int) -> bytes:
    now = int(time.time() * 1000)
    body = struct.pack(">hiqqqhii", 0, 0, now, now, producer, 0, sequence, 1) + b"\x0e\0\0\0\x01\x02x\0"
    return struct.pack(">qiibI", 0, len(body) + 9, -1, 2, crc32c(body)) + body


class Connection:
    def __init__(self, node: Server) -> None:
        host, port = node.bootstrap.split(":")
        self.socket = socket.create_connection((host, int(port)))
        self.responses = self.socket.makefile("rb")

    def call(self, key: int, version: int, body: bytes) -> bytes:
        request = struct.pack(">hhih", key, version, 1, -1) + body
        self.socket.sendall(struct.pack(">i", len(request)) + request)
        (size,) = struct.unpack(">i", self.responses.read(4))
        return self.responses.read(size)[4:]

    def new_producer(self) -> int:
        error, producer = struct.unpack(">4xhq2x", self.call(22, 0, struct.pack(">hi", -1, 60000)))
        if error:
            raise RuntimeError(f"InitProducerId failed with error {error}")
        return int(producer)

    def produce(self, partitions: list[int], records: bytes) -> dict[int, int]:
        """The error of each partition that has failed."""
        body = struct.pack(">hhiih1si", -1, -1, 30000, 1, 1, b"t", len(partitions))
        body += b"".join(struct.pack(">ii", index, len(records)) + records for index in partitions)
        results = struct.iter_unpack(">ih16x", self.call(0, 3, body)[11:-4])
        return {index: error for index, error in results if error}

    def led_partitions(self, count: int) -> list[int]:
        errors = self.produce(list(range(count)), batch(-1, -1))
        return [index for index in range(count) if errors.get(index) != NOT_LEADER]

    def create_topic(self, name: bytes) -> int:
        """Creates a topic with three partitions and the default number of replicas. Returns the error."""
        response = self.call(19, 4, struct.pack(f">ih{len(name)}sihiii?", 1, len(name), name, 3, -1, 0, 0, 30000, False))
        return int(struct.unpack_from(">h", response, 10 + len(name))[0])
