"""grpc_client.py topics|queues|jobs ADDRESS ADDRESS ADDRESS, or grpc_client.py tls ADDRESS CA_FILE: uses the generated client."""
import base64
import queue
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc
from alluvium import v1_pb2 as api
from alluvium import v1_pb2_grpc as stubs


def fails(code: grpc.StatusCode, call: Callable[[], object]) -> dict[str, str]:
    """Checks that the call ends with this status, and returns its trailers."""
    try:
        call()
    except grpc.RpcError as error:
        assert error.code() == code, error
        return dict(error.trailing_metadata() or ())
    raise AssertionError(f"the call did not fail with {code}")


def batch(topic: str, *values: bytes, key: str = "") -> Any:
    return api.ProduceRequest(topic=topic, records=[api.Record(value=it, partition=0) for it in values], idempotency_key=key)


def records(responses: Iterator[Any]) -> Iterator[Any]:
    return (record for response in responses for record in response.records)


def topics(*addresses: str) -> None:
    one, two, three = (stubs.TopicsStub(grpc.insecure_channel(it)) for it in addresses)
    earlier = int(time.time() - 60) * 1000
    headers = [api.Header(name="trace", value=b"\xff"), api.Header(name="null")]
    sent = [api.Record(key=b"k", value=b"", headers=headers, timestamp=earlier, partition=0), api.Record(partition=0)]
    for node in one, two:
        assert node.Produce(api.ProduceRequest(topic="events", records=sent, idempotency_key="once")).offsets == [0, 1]
    first, null = records(three.Read(api.ReadRequest(topic="events")))
    assert first.HasField("value") and (first.key, list(first.headers), first.timestamp) == (b"k", headers, earlier), first
    assert not null.HasField("key") and not null.HasField("value"), null

    following = two.Read(api.ReadRequest(topic="events", offset="end", follow=True))
    assert not next(following).records
    values = [b"%d" % at for at in range(20)]
    assert [it.offsets[0] for it in one.ProduceStream(batch("events", it) for it in values)] == list(range(2, 22))
    response = next(it for it in following if it.records)
    following.cancel()
    # Together, these exceed both HTTP/2's initial window and the client's limit for one message.
    large = [bytes([at]) * 900_000 for at in range(6)]
    assert len(list(one.ProduceStream(batch("events", it) for it in large))) == 6
    rest = records(three.Read(api.ReadRequest(topic="events", offset=response.next)))
    assert [it.value for it in (*response.records, *rest)] == values + large

    idle = api.ReadRequest(topic="events", offset="end", follow=True)
    fails(grpc.StatusCode.DEADLINE_EXCEEDED, lambda: list(one.Read(idle, timeout=0.3)))
    trailers = fails(grpc.StatusCode.NOT_FOUND, lambda: list(one.Read(api.ReadRequest(topic="missing"))))
    assert trailers["alluvium-error"] == "UNKNOWN_TOPIC_OR_PARTITION", trailers


def queues(*addresses: str) -> None:
    channels = [grpc.insecure_channel(it) for it in addresses]
    one, two, three = (stubs.QueuesStub(it) for it in channels)
    stubs.TopicsStub(channels[0]).Produce(batch("tasks", b"a", b"b", b"c"))

    def receive() -> Any:
        (delivery,) = one.Receive(api.ReceiveRequest(queue="tasks", wait_ms=30_000)).deliveries
        return delivery

    def settle(delivery: Any, action: int) -> list[str]:
        verdict = api.Verdict(receipt=delivery.receipt, action=action)
        return [it.error for it in two.Settle(api.SettleRequest(queue="tasks", verdicts=[verdict])).failures]

    released = receive()
    assert settle(released, api.RENEW) == settle(released, api.RELEASE) == []
    again = receive()
    assert (again.record.value, again.delivery_count) == (b"a", 2), again
    assert settle(released, api.ACK) == ["INVALID_RECORD_STATE"]
    assert settle(again, api.REJECT) == []

    requests: queue.Queue[Any] = queue.Queue()
    responses = three.Work(iter(requests.get, None))
    requests.put(api.WorkRequest(queue="tasks", credit=1))
    (delivery,) = next(responses).deliveries
    assert delivery.record.value == b"b", delivery
    requests.put(api.WorkRequest(verdicts=[api.Verdict(receipt=delivery.receipt, action=api.ACK)]))
    assert next(responses) == api.WorkResponse(settled=[delivery.receipt], finished=[delivery.receipt])
    requests.put(api.WorkRequest(credit=1))
    assert [it.record.value for it in next(responses).deliveries] == [b"c"]
    # The end of the stream releases the record well before its lock expires.
    requests.put(None)
    assert list(responses) == []
    (delivery,) = one.Receive(api.ReceiveRequest(queue="tasks", wait_ms=15_000)).deliveries
    assert (delivery.record.value, delivery.delivery_count) == (b"c", 2), delivery


def jobs(*addresses: str) -> None:
    channels = [grpc.insecure_channel(it) for it in addresses]
    one, two, worker = stubs.JobsStub(channels[0]), stubs.JobsStub(channels[1]), stubs.QueuesStub(channels[2])
    submit, job = api.SubmitRequest(queue="renders", id="cat", payload=b"cat.png"), api.JobRequest(queue="renders", id="cat")
    assert [node.Submit(submit).created for node in (one, two)] == [True, False]
    assert two.Cancel(job).state == api.CANCELLED
    assert one.Retry(job).state == api.PENDING
    waiting = two.Get.future(api.JobRequest(queue="renders", id="cat", wait_ms=30_000))
    (delivery,) = worker.Receive(api.ReceiveRequest(queue="renders", wait_ms=30_000)).deliveries
    assert (delivery.record.key, delivery.record.value) == (b"cat", b"cat.png"), delivery
    verdict = api.Verdict(receipt=delivery.receipt, action=api.ACK, result=b"\0done")
    assert not worker.Settle(api.SettleRequest(queue="renders", verdicts=[verdict])).failures
    assert (waiting.result().state, waiting.result().result) == (api.COMPLETED, b"\0done"), waiting.result()
    listed = one.List(api.ListJobsRequest(queue="renders", state=api.COMPLETED))
    assert ([it.id for it in listed.jobs], listed.completed) == (["cat"], 1), listed
    fails(grpc.StatusCode.NOT_FOUND, lambda: one.Get(api.JobRequest(queue="renders", id="dog")))


def tls(address: str, authority: str) -> None:
    node = stubs.TopicsStub(grpc.secure_channel(address, grpc.ssl_channel_credentials(Path(authority).read_bytes())))
    ann, wrong = ([("authorization", "Basic " + base64.b64encode(it).decode())] for it in (b"ann:secret", b"ann:wrong"))
    assert node.Produce(batch("anns", b"hello"), metadata=ann).offsets == [0]
    assert [it.value for it in records(node.Read(api.ReadRequest(topic="anns"), metadata=ann))] == [b"hello"]
    fails(grpc.StatusCode.PERMISSION_DENIED, lambda: node.Produce(batch("bobs", b"hello"), metadata=ann))
    fails(grpc.StatusCode.UNAUTHENTICATED, lambda: node.Produce(batch("anns", b"hello"), metadata=wrong))
    fails(grpc.StatusCode.UNAUTHENTICATED, lambda: node.Produce(batch("anns", b"hello")))


if __name__ == "__main__":
    scenarios: dict[str, Callable[..., None]] = {"topics": topics, "queues": queues, "jobs": jobs, "tls": tls}
    scenarios[sys.argv[1]](*sys.argv[2:])
    print("ok")
