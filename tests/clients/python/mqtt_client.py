"""mqtt_client.py SCENARIO URL...: Paho, mosquitto's clients, and the mosquitto broker as an oracle. `mqtt.rs` starts the nodes."""

import difflib
import os
import queue
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes as Type
from paho.mqtt.properties import Properties, VariableByteIntegers

TIMEOUT = 30
VERSIONS = [paho.MQTTv311, paho.MQTTv5]
BINARY = bytes(range(256))
PROPERTIES = {
    "ContentType": "text/plain",
    "ResponseTopic": "replies/1",
    "CorrelationData": b"\x00\xff",
    "PayloadFormatIndicator": 1,
    "UserProperty": [("b", "1"), ("a", "grüße"), ("b", ""), ("content-type", "own"), ("mqtt", "own"), ("alluvium-delay", "1h")],
}


def properties(kind, **values):
    result = Properties(kind)
    for name, value in values.items():
        setattr(result, name, value)
    return result


def equal(found, expected):
    assert found == expected, f"{found!r:.2000} is not {expected!r:.2000}"


class Client:
    """Paho with blocking calls. It never reconnects, because that would hide errors."""

    def __init__(self, url, version, name="", persistent=False, will=None, ca=None, password=None):
        url, is_5 = urlsplit(url), version == paho.MQTTv5
        self.replies, self.messages = queue.Queue(), queue.Queue()
        self.paho = paho.Client(paho.CallbackAPIVersion.VERSION2, name, None if is_5 else not persistent, protocol=version,
                                transport="websockets" if url.scheme.startswith("http") else "tcp", reconnect_on_failure=False)
        self.paho.on_connect = lambda _client, _data, flags, reason, _properties: self.replies.put((flags.session_present, reason))
        self.paho.on_subscribe = self.paho.on_publish = lambda _client, _data, _id, reason, _properties: self.replies.put(reason)
        self.paho.on_message = lambda _client, _data, message: self.messages.put(message)
        if will:
            self.paho.will_set(*will, qos=1)
        if ca:
            self.paho.tls_set(ca)
        if password:
            self.paho.username_pw_set("ann", password)
        session = {"clean_start": False, "properties": properties(Type.CONNECT, SessionExpiryInterval=600)} if is_5 and persistent else {}
        self.paho.connect(url.hostname, url.port, **session)
        self.paho.loop_start()
        self.resumed, self.reason = self.replies.get(timeout=TIMEOUT)

    def __enter__(self):
        equal(self.reason, "Success")
        return self

    def __exit__(self, *_):
        self.paho.disconnect()
        self.paho.loop_stop()

    def subscribe(self, pattern, qos):
        self.paho.subscribe(pattern, qos)
        equal([it.value for it in self.replies.get(timeout=TIMEOUT)], [qos])

    def publish(self, topic, payload, qos, expected="Success", **options):
        self.paho.publish(topic, payload, qos, **options)
        equal(str(self.replies.get(timeout=TIMEOUT)).replace("No matching subscribers", "Success"), expected)

    def expect(self, topic, payload, qos, retain=False):
        message = self.messages.get(timeout=TIMEOUT)
        equal((message.topic, message.payload, message.qos, message.retain), (topic, payload, qos, retain))
        return message


def round_trip(publisher, subscriber, prefix):
    subscriber.subscribe(f"{prefix}/+", 2)
    for qos in range(3):
        for payload in [b"", BINARY, BINARY * 400]:
            publisher.publish(f"{prefix}/{qos}", payload, qos)
            subscriber.expect(f"{prefix}/{qos}", payload, qos)


def every_qos(urls, version):
    for other in VERSIONS:
        with Client(urls[0], version) as publisher, Client(urls[1], other) as subscriber:
            round_trip(publisher, subscriber, f"qos/{version}/{other}")


def retained_message(urls, version):
    topic = f"retained/{version}"
    with Client(urls[0], version) as publisher, Client(urls[1], version) as early, Client(urls[2], version) as late:
        publisher.publish(topic, b"old", 1, retain=True)
        publisher.publish(topic, b"new", 1, retain=True)
        early.subscribe(f"{topic}/#", 1)
        early.expect(topic, b"new", 1, retain=True)
        publisher.publish(topic, b"", 1, retain=True)
        early.expect(topic, b"", 1)
        late.subscribe(topic, 1)
        publisher.publish(topic, b"live", 1)
        late.expect(topic, b"live", 1)


def moving_session(urls, version):
    name = f"session/{version}"
    with Client(urls[0], version, name, persistent=True) as subscriber:
        equal(subscriber.resumed, False)
        subscriber.subscribe(name, 2)
    with Client(urls[0], version) as publisher:
        for url in [urls[1], urls[2], urls[0]]:
            payloads = [f"{url} {at}".encode() for at in range(5)]
            for payload in payloads:
                publisher.publish(name, payload, 2)
            with Client(url, version, name, persistent=True) as subscriber:
                equal(subscriber.resumed, True)
                for payload in payloads:
                    subscriber.expect(name, payload, 2)
    with Client(urls[1], version, name) as subscriber:
        equal(subscriber.resumed, False)


def last_will(urls, version):
    topic = f"will/{version}"
    with Client(urls[0], version) as subscriber:
        subscriber.subscribe(topic, 1)
        with Client(urls[1], version, will=(topic, b"disconnected")):
            pass
        with Client(urls[2], version, will=(topic, b"lost")) as device:
            with socket.socket(fileno=os.dup(device.paho.socket().fileno())) as connection:
                connection.shutdown(socket.SHUT_RDWR)
            subscriber.expect(topic, b"lost", 1)


def shared_subscription(urls, version):
    topic, payloads = f"work/{version}", [b"%03d" % at for at in range(40)]
    with Client(urls[0], version) as publisher, Client(urls[1], version) as one, Client(urls[2], version) as two:
        two.messages = one.messages
        for member in [one, two]:
            member.subscribe(f"$share/workers/{topic}", 1)
        publisher.publish(f"{topic}/other", b"does not match", 1)
        for payload in payloads:
            publisher.publish(topic, payload, 1)
        equal(sorted(one.messages.get(timeout=TIMEOUT).payload for _ in payloads), payloads)
        time.sleep(0.3)
        assert one.messages.empty(), "a message was delivered twice"


def message_properties(urls, version):
    topic = f"properties/{version}"
    with Client(urls[0], paho.MQTTv5) as publisher, Client(urls[1], version) as subscriber:
        subscriber.subscribe(topic, 1)
        publisher.publish(topic, b"text", 1, properties=properties(Type.PUBLISH, MessageExpiryInterval=600, **PROPERTIES))
        received = subscriber.expect(topic, b"text", 1).properties
        if version == paho.MQTTv5:
            equal({name: getattr(received, name) for name in PROPERTIES}, PROPERTIES)
            assert 600 - TIMEOUT <= received.MessageExpiryInterval <= 600, received


def library(*urls):
    checks = [every_qos, retained_message, moving_session, last_will, shared_subscription, message_properties]
    with ThreadPoolExecutor(4) as pool:
        for running in [pool.submit(check, urls, version) for check in checks for version in VERSIONS]:
            running.result()


def websocket(mqtt_url, http_url):
    for version in VERSIONS:
        with Client(mqtt_url, version) as device, Client(http_url, version) as page:
            round_trip(device, page, f"down/{version}")
            round_trip(page, device, f"up/{version}")
        last_will([mqtt_url, http_url, http_url], version)


def tls(mqtt_url, http_url, ca):
    for at, url in enumerate([mqtt_url, http_url]):
        for version in VERSIONS:
            with Client(url, version, ca=ca, password="secret") as client:
                round_trip(client, client, f"ann/{at}/{version}")
                if version == paho.MQTTv5:
                    client.publish("bob/1", b"denied", 1, expected="Not authorized")
            for password in ["wrong", None]:
                rejected = Client(url, version, ca=ca, password=password)
                rejected.paho.loop_stop()
                assert str(rejected.reason) in ["Bad user name or password", "Not authorized"], rejected.reason


def command_line(*urls):
    def run(program, url, line):
        url = urlsplit(url)
        # The clients read default options from XDG_CONFIG_HOME.
        return subprocess.run([program, "-h", url.hostname, "-p", str(url.port), *line.split()], stdout=subprocess.PIPE, text=True,
                              env={**os.environ, "XDG_CONFIG_HOME": os.devnull}, check=True, timeout=TIMEOUT).stdout

    for version in ["mqttv311", "mqttv5"]:
        session = f"-V {version} -c -i {version} -q 2 -t {version}/#"
        run("mosquitto_sub", urls[0], f"{session} -E")
        for qos in [1, 2]:
            run("mosquitto_pub", urls[1], f"-V {version} -q {qos} -t {version}/{qos} -m hello")
        equal(run("mosquitto_sub", urls[2], f"{session} -C 2 -F %t,%q,%p"), f"{version}/1,1,hello\n{version}/2,2,hello\n")
    run("mosquitto_pub", urls[0], "-V mqttv5 -q 1 -r -t unit -m 7 -D publish user-property unit kg -D publish content-type text/plain")
    equal(run("mosquitto_sub", urls[1], "-V mqttv5 -t unit -C 1 -F %r,%P,%C,%p"), "1,unit:kg,text/plain,7\n")


def sized(text):
    data = text.encode()
    return struct.pack(">H", len(data)) + data


class Wire:
    """A client that writes what it receives to a transcript. Unlike Paho, it can repeat a packet or withhold an acknowledgement.
    Packet IDs and the properties of CONNACK are each broker's choice, so they are left out."""

    def __init__(self, run, node, name, clean=True, expiry=600, will=None, will_delay=0, **values):
        url = urlsplit(run.urls[node])
        self.run, self.name, self.last_id = run, name, 0
        self.socket = socket.create_connection((url.hostname, url.port), TIMEOUT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb")
        run.clients.append(self)
        # A will has QoS 1 and is retained.
        body = sized("MQTT") + struct.pack(">BBH", run.version, clean << 1 | (0x2C if will else 0), 0)
        body += self.properties(Type.CONNECT, SessionExpiryInterval=0 if clean else expiry, **values) + sized(run.prefix + name)
        if will:
            body += self.properties(Type.WILLMESSAGE, WillDelayInterval=will_delay, ContentType="will")
            body += sized(run.prefix + "will") + sized(will)
        self.send(0x10, body)
        reply = self.read(Type.CONNACK)[1]
        self.note(f"CONNACK present={reply[0]} code={reply[1]}")

    def note(self, text):
        self.run.transcript.append(f"{self.run.prefix}{self.name}: {text}")

    def properties(self, kind, **values):
        return properties(kind, **values).pack() if self.run.version == paho.MQTTv5 else b""

    def send(self, first, body=b""):
        self.socket.sendall(bytes([first]) + VariableByteIntegers.encode(len(body)) + body)

    def read(self, kind):
        first, length = self.input.read(1), 0
        assert first, f"{self.run.prefix}{self.name} was disconnected by {self.run.urls}"
        for shift in range(0, 28, 7):
            byte = self.input.read(1)[0]
            length |= (byte & 127) << shift
            if byte < 128:
                break
        body = self.input.read(length)
        assert first[0] >> 4 == kind, f"{self.run.prefix}{self.name} expected type {kind} from {self.run.urls}: {first + body!r}"
        return first[0], body

    def next_id(self):
        self.last_id += 1
        return struct.pack(">H", self.last_id)

    def subscribe(self, pattern, options, **values):
        self.send(0x82, self.next_id() + self.properties(Type.SUBSCRIBE, **values) + sized(self.run.prefix + pattern) + bytes([options]))
        self.note(f"SUBACK {self.read(Type.SUBACK)[1][2:].hex()}")

    def unsubscribe(self, pattern):
        self.send(0xA2, self.next_id() + self.properties(Type.UNSUBSCRIBE) + sized(self.run.prefix + pattern))
        self.note(f"UNSUBACK {self.read(Type.UNSUBACK)[1][2:].hex()}")

    def publish(self, topic, payload, qos=1, retain=False, repeated=None, release=True, **values):
        packet_id = repeated or (self.next_id() if qos else b"")
        body = sized(self.run.prefix + topic) + packet_id + self.properties(Type.PUBLISH, **values) + payload.encode()
        self.send(0x30 | bool(repeated) << 3 | qos << 1 | retain, body)
        if qos:
            reply = self.read(Type.PUBACK if qos == 1 else Type.PUBREC)[1]
            # A broker may report "no matching subscribers", which is 16.
            assert reply[:2] == packet_id and reply[2:3] in [b"", b"\x00", b"\x10"], reply
        if qos == 2 and release:
            self.send(0x62, packet_id)
            equal(self.read(Type.PUBCOMP)[1][:2], packet_id)
        return packet_id

    def receive(self, count=1, acknowledge=True, ordered=True):
        """Messages with QoS 2 must be received singly, because the handshake does not expect another PUBLISH."""
        lines = []
        for _ in range(count):
            first, body = self.read(Type.PUBLISH)
            qos, end = first >> 1 & 3, 2 + int.from_bytes(body[:2], "big")
            topic, packet_id, rest = body[2:end].decode(), body[end:end + 2], body[end + (2 if qos else 0):]
            found = Properties(Type.PUBLISH)
            if self.run.version == paho.MQTTv5:
                rest = rest[found.unpack(rest)[1]:]
            lines.append(f"PUBLISH {topic} {rest!r} qos={qos} retain={first & 1} dup={first >> 3 & 1} {found}")
            if qos and acknowledge:
                self.send(0x40 if qos == 1 else 0x50, packet_id)
            if qos == 2 and acknowledge:
                equal(self.read(Type.PUBREL)[1][:2], packet_id)
                self.send(0x70, packet_id)
        for line in lines if ordered else sorted(lines):
            self.note(line)
        return packet_id

    def ping(self):
        self.send(0xC0)
        self.read(Type.PINGRESP)

    def disconnect(self, reason=b""):
        self.send(0xE0, reason)
        self.closed()

    def closed(self):
        """Waits for the broker to close the connection. It need not send DISCONNECT first."""
        try:
            rest = self.input.read()
        except ConnectionResetError:
            rest = b""
        self.note(f"closed after {b'' if rest[:1] == bytes([0xE0]) else rest!r}")
        self.close()

    def close(self):
        self.input.close()
        self.socket.close()


class Run:
    """One scenario against one broker. Its topics and client IDs have a prefix of their own."""

    def __init__(self, scenario, version, urls):
        self.version, self.urls, self.prefix = version, urls, f"{scenario.__name__}/{version}/"
        self.transcript, self.clients = [], []
        try:
            scenario(self)
        finally:
            for client in self.clients:
                client.close()


# A scenario shows that a message is not delivered by receiving a later one.

def wildcards(run):
    publisher, counts = Wire(run, 0, "publisher"), {"a": 1, "a/#": 6, "a/+": 3, "+/b": 2, "a/+/c": 2, "+": 3, "+/+": 4, "A": 1}
    subscribers = {pattern: Wire(run, at % 3, f"subscriber{at}") for at, pattern in enumerate(counts)}
    for pattern, subscriber in subscribers.items():
        subscriber.subscribe(f"t/{pattern}", 1)
        subscriber.subscribe("end", 1)
    for topic in ["a", "A", "a/", "a/b", "/b", "a/b/c", "a//c", "a/ü ß", "ab"]:
        publisher.publish(f"t/{topic}", "x")
    publisher.publish("end", "")
    for pattern, subscriber in subscribers.items():
        subscriber.receive(counts[pattern] + 1)


def granted_qos(run):
    publisher, subscriber = Wire(run, 0, "publisher"), Wire(run, 1, "subscriber")
    for granted in range(3):
        subscriber.subscribe("t", granted)
        for qos in range(3):
            publisher.publish("t", f"{qos} to {granted}", qos)
            subscriber.receive()


def unsubscribing(run):
    publisher, subscriber = Wire(run, 1, "publisher"), Wire(run, 2, "subscriber")
    for topic in "ab":
        subscriber.subscribe(topic, 1)
    for pattern in ["a", "a", "+"]:
        subscriber.unsubscribe(pattern)
    for topic in "ab":
        publisher.publish(topic, "x")
    subscriber.receive()


def retaining(run):
    publisher, subscriber = Wire(run, 2, "publisher"), Wire(run, 0, "subscriber")
    for topic, payload, qos in [("a", "old", 1), ("a", "new", 2), ("b", "x", 0), ("c", "x", 1), ("c", "", 1), ("d/e", "x", 1)]:
        publisher.publish(topic, payload, qos, retain=True, **PROPERTIES)
    publisher.publish("a", "not retained")
    for _ in range(2):
        subscriber.subscribe("+", 1)
        subscriber.receive(2, ordered=False)
    for payload in ["live", ""]:
        publisher.publish("a", payload, retain=True)
        subscriber.receive()


def redelivery(run):
    publisher, subscriber = Wire(run, 0, "publisher"), Wire(run, 1, "subscriber", clean=False)
    subscriber.subscribe("t", 2)
    for qos in [1, 2]:
        publisher.publish("t", "not acknowledged", qos)
        packet_id = subscriber.receive(acknowledge=False)
        subscriber.disconnect()
        subscriber = Wire(run, (qos + 1) % 3, "subscriber", clean=False)
        equal(subscriber.receive(), packet_id)
    subscriber.disconnect()
    for qos in [0, 1, 1]:
        publisher.publish("t", "offline", qos)
    subscriber = Wire(run, 1, "subscriber", clean=False)
    subscriber.receive(2)
    subscriber.disconnect()
    Wire(run, 2, "subscriber").disconnect()
    Wire(run, 0, "subscriber", clean=False)


def exactly_once(run):
    publisher, subscriber = Wire(run, 0, "publisher", clean=False), Wire(run, 1, "subscriber", clean=False)
    subscriber.subscribe("t", 2)
    packet_id = publisher.publish("t", "once", 2, release=False)
    publisher.disconnect()
    publisher = Wire(run, 2, "publisher", clean=False)
    publisher.publish("t", "once", 2, repeated=packet_id)
    received_id = subscriber.receive(acknowledge=False)
    subscriber.send(0x50, received_id)
    subscriber.read(Type.PUBREL)
    subscriber.disconnect()
    subscriber = Wire(run, 0, "subscriber", clean=False)
    equal(subscriber.read(Type.PUBREL)[1][:2], received_id)
    subscriber.send(0x70, received_id)
    equal(publisher.publish("t", "the same packet ID", 2), packet_id)
    subscriber.receive()


def wills(run):
    subscriber = Wire(run, 0, "subscriber")
    subscriber.subscribe("will", 1)
    Wire(run, 1, "polite", will="disconnected").disconnect()
    Wire(run, 2, "lost", will="lost").close()
    subscriber.receive()
    first = Wire(run, 1, "twice", will="taken over")
    Wire(run, 2, "twice")
    first.closed()
    subscriber.receive()
    late = Wire(run, 1, "late")
    late.subscribe("will", 1)
    late.receive()


def protocol_errors(run):
    def publish(first, topic):
        return lambda it: it.send(first, sized(topic) + it.next_id() + it.properties(Type.PUBLISH))

    errors = {
        "wildcard in a topic": publish(0x32, "a/+"),
        "null in a topic": publish(0x32, "a\0"),
        "empty topic": publish(0x32, ""),
        "QoS 3": publish(0x36, "a"),
        "no filter": lambda it: it.send(0x82, it.next_id() + it.properties(Type.SUBSCRIBE)),
        "reserved type": lambda it: it.send(0x00),
    }
    for name, send in errors.items():
        client = Wire(run, 0, name)
        send(client)
        client.closed()


def subscription_options(run):
    no_local, as_published, if_new, never = 4, 8, 16, 32
    publisher, subscriber = Wire(run, 0, "publisher"), Wire(run, 1, "subscriber")
    subscriber.subscribe("a", 1 | no_local | as_published, SubscriptionIdentifier=268_435_455)
    subscriber.publish("a", "own")
    publisher.publish("a", "other", retain=True, **PROPERTIES)
    subscriber.receive()
    for topic in "bc":
        publisher.publish(topic, "retained", retain=True)
    subscriber.subscribe("b", 1 | if_new, SubscriptionIdentifier=1)
    subscriber.receive()
    subscriber.subscribe("b", 1 | if_new, SubscriptionIdentifier=2)
    subscriber.subscribe("c", 1 | never)
    publisher.publish("b", "live")
    subscriber.receive()


def client_limits(run):
    publisher, subscriber = Wire(run, 0, "publisher"), Wire(run, 2, "subscriber", ReceiveMaximum=1, MaximumPacketSize=200)
    subscriber.subscribe("t", 1)
    for payload in ["first", "second"]:
        publisher.publish("t", payload)
    packet_id = subscriber.receive(acknowledge=False)
    time.sleep(0.2)
    subscriber.ping()
    subscriber.send(0x40, packet_id)
    subscriber.receive()
    subscriber.subscribe("t", 0)
    for payload in ["x" * 200, "small"]:
        publisher.publish("t", payload)
    subscriber.receive()


def expiry(run):
    publisher = Wire(run, 0, "publisher")
    for name, seconds in [("short", 1), ("long", 600)]:
        subscriber = Wire(run, 1, name, clean=False, expiry=seconds)
        subscriber.subscribe("t", 1)
        subscriber.disconnect()
    publisher.publish("t", "expires", retain=True, MessageExpiryInterval=1)
    publisher.publish("t", "stays")
    # mosquitto counts whole seconds.
    time.sleep(3.2)
    Wire(run, 2, "short", clean=False)
    subscriber = Wire(run, 2, "long", clean=False)
    subscriber.receive()
    subscriber.subscribe("t", 1)
    publisher.publish("t", "live")
    subscriber.receive()


def delayed_wills(run):
    subscriber = Wire(run, 0, "subscriber")
    subscriber.subscribe("will", 1)
    Wire(run, 1, "asks", will="asked for").disconnect(b"\x04")
    subscriber.receive()
    Wire(run, 2, "delayed", clean=False, will="delayed", will_delay=2).close()
    time.sleep(0.2)
    Wire(run, 1, "prompt", will="prompt").close()
    subscriber.receive(2)


@contextmanager
def mosquitto(address):
    host, port = address.split(":")
    program = shutil.which("mosquitto") or "/usr/sbin/mosquitto"
    with tempfile.TemporaryDirectory() as folder:
        settings = Path(folder, "mosquitto.conf")
        settings.write_text(f"listener {port} {host}\nallow_anonymous true\nset_tcp_nodelay true\nconnection_messages false\n")
        with subprocess.Popen([program, "-c", settings], stderr=subprocess.PIPE, text=True) as process:
            try:
                assert any(line.endswith(" running\n") for line in process.stderr), "mosquitto did not start"
                yield f"mqtt://{address}"
            finally:
                process.kill()


def oracle(one, two, three, free_address):
    common = [wildcards, granted_qos, unsubscribing, retaining, redelivery, exactly_once, wills, protocol_errors]
    cases = [(it, paho.MQTTv5) for it in [expiry, delayed_wills, subscription_options, client_limits]]
    cases += [(it, version) for it in common for version in VERSIONS]
    with mosquitto(free_address) as url, ThreadPoolExecutor(8) as pool:
        runs = [[pool.submit(Run, *case, urls) for urls in [[url] * 3, [one, two, three]]] for case in cases]
        expected, found = ([line for run in broker for line in run.result().transcript] for broker in zip(*runs))
    assert found == expected, "\n".join(difflib.unified_diff(expected, found, "mosquitto", "Alluvium", lineterm=""))


if __name__ == "__main__":
    {it.__name__: it for it in [library, websocket, tls, command_line, oracle]}[sys.argv[1]](*sys.argv[2:])
    print("ok")
