"""traces.py SCENARIO COLLECTOR ARGUMENT...: starts a collector at the address COLLECTOR, and checks the spans that it gets."""

import json
import os
import subprocess
import sys
import threading
import time
import urllib.request
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from celery import Celery
from celery.signals import worker_process_init
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.celery import CeleryInstrumentor
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

# The context in the manual's example.
TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"
TRACEPARENT = f"00-{TRACE}-{PARENT}-01"
# Each span, with the attributes of its resource and its own.
spans = []
app = Celery("traces", broker=os.environ.get("WORKER_BROKER"))
app.conf.update(task_acks_late=True, worker_enable_remote_control=False)


@worker_process_init.connect
def instrument(**_):
    provider = TracerProvider(resource=Resource.create({"service.name": "worker"}))
    provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(f"http://{os.environ['COLLECTOR']}/v1/traces")))
    trace.set_tracer_provider(provider)
    CeleryInstrumentor().instrument()


@app.task(name="add")
def add(one, other):
    trace.get_current_span().set_attribute("sum", one + other)


class Collector(BaseHTTPRequestHandler):
    def do_POST(self):
        assert (self.path, self.headers["Content-Type"]) == ("/v1/traces", "application/x-protobuf")
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
        for group in request.resource_spans:
            for span in (span for scope in group.scope_spans for span in scope.spans):
                pairs = [*group.resource.attributes, *span.attributes]
                spans.append((span, {it.key: getattr(it.value, it.value.WhichOneof("value")) for it in pairs}))
        self.send_response(200)
        self.send_header("Content-Type", "application/x-protobuf")
        self.send_header("Content-Length", "0")
        self.end_headers()


def expect(process, name, attributes):
    """Waits for the span `name`, which must be a child of `TRACEPARENT` and have these attributes."""
    deadline = time.monotonic() + 60
    while not (found := [it for it in spans if it[0].name == name]):
        assert process.poll() is None and time.monotonic() < deadline, f"no span '{name}' in {spans}"
        time.sleep(0.05)
    [(span, actual)] = found
    assert (span.trace_id.hex(), span.parent_span_id.hex(), len(span.span_id)) == (TRACE, PARENT, 8), span
    assert attributes.items() <= actual.items() and span.status.code != span.status.STATUS_CODE_ERROR, span
    assert time.time_ns() - 120e9 < span.start_time_unix_nano <= span.end_time_unix_nano < time.time_ns(), span
    return span


def expect_of_broker(process, topic):
    common = {"service.name": "alluvium", "messaging.system": "alluvium", "messaging.destination.name": topic, "messaging.kafka.offset": 0}
    delivery = {"messaging.consumer.group.name": topic, "alluvium.delivery.attempt": 1, "alluvium.delivery.outcome": "accepted"}
    append = expect(process, f"append {topic}", {**common, "alluvium.protocol": "HTTP"})
    return append, expect(process, f"deliver {topic}", {**common, **delivery})


def celery_task(collector, http, amqp):
    """From an HTTP request to a task whose worker uses AMQP."""
    with app.connection(amqp) as connection:
        app.amqp.queues["celery"](connection.default_channel).declare()
    headers = {"content-type": "application/json", "lang": "py", "task": "add", "id": str(uuid.uuid4())}
    records = [{"value": json.dumps([[2, 3], {}, {}]), "headers": headers}]
    urllib.request.urlopen(urllib.request.Request(
        f"{http}/v1/topics/celery/records", json.dumps(records).encode(), {"Content-Type": "application/json", "traceparent": TRACEPARENT},
    )).close()
    command = [sys.executable, "-B", "-m", "celery", "-A", "traces", "worker", "--concurrency=1"]
    worker = subprocess.Popen(command, cwd=Path(__file__).parent, env={**os.environ, "WORKER_BROKER": amqp, "COLLECTOR": collector})
    try:
        task = expect(worker, "run/add", {"service.name": "worker", "sum": 5})
        append, deliver = expect_of_broker(worker, "celery")
        assert append.start_time_unix_nano < task.start_time_unix_nano < deliver.end_time_unix_nano, spans
        assert len({it.span_id for it in [append, deliver, task]}) == 3, spans
    finally:
        worker.terminate()
        assert worker.wait(30) == 0


def manual(_, example):
    """Runs a shell script that starts a broker and stops it again."""
    shell = subprocess.Popen(["sh", "-ec", example])
    assert shell.wait() == 0
    expect_of_broker(shell, "tasks")


def main():
    host, port = sys.argv[2].split(":")
    server = ThreadingHTTPServer((host, int(port)), Collector)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    {it.__name__: it for it in [celery_task, manual]}[sys.argv[1]](*sys.argv[2:])


if __name__ == "__main__":
    main()
