"""interop.py SCENARIO URL FREE_ADDRESS: a mosquitto bridge, and Paho's QoS 2 across reconnects. `clients/mqtt.rs` runs it."""

import queue
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "clients/python"))
from mqtt_client import TIMEOUT, Client, equal, mosquitto, paho


def forwards(centre, edge, name):
    edge.subscribe(f"{name}/#", 1)
    # Its arrival shows that the bridge has subscribed.
    equal(edge.messages.get(timeout=TIMEOUT).payload, b"ready")
    centre.subscribe(f"{name}/data", 1)
    # An echo would arrive before the next message.
    for sender, payload in [(edge, b"up"), (centre, b"down"), (edge, b"up again"), (centre, b"last")]:
        sender.publish(f"{name}/data", payload, 1, retain=True)
        for client in [centre, edge]:
            client.expect(f"{name}/data", payload, 1)
    edge.subscribe(f"{name}/data", 1)
    edge.expect(f"{name}/data", b"last", 1, retain=True)


def bridge(url, free_address):
    host, port = free_address.split(":")
    for name, more in [("default", ""), ("five", "bridge_protocol_version mqttv50\n")]:
        with tempfile.TemporaryDirectory() as folder, Client(url, paho.MQTTv5) as centre, Client(url, paho.MQTTv5) as watcher:
            state = f"$SYS/broker/connection/{socket.gethostname()}.{name}/state"
            watcher.subscribe(state, 1)
            centre.publish(f"{name}/ready", b"ready", 1, retain=True)
            settings = Path(folder, "mosquitto.conf")
            settings.write_text(f"listener {port} {host}\nallow_anonymous true\n"
                                f"connection {name}\naddress {urlsplit(url).netloc}\ntopic {name}/# both 1\ntopic edge/# out 1\n{more}")
            with subprocess.Popen([shutil.which("mosquitto") or "/usr/sbin/mosquitto", "-c", settings]) as process:
                try:
                    watcher.expect(state, b"1", 1)
                    with Client(f"mqtt://{free_address}", paho.MQTTv311) as edge:
                        forwards(centre, edge, name)
                finally:
                    process.kill()
            watcher.expect(state, b"0", 1)


def relay(listener, url, cuts):
    """Serves one connection for each of `cuts`, and ends it instead of passing on the broker's packet with that first byte."""
    def upstream(client, broker):
        with suppress(OSError):
            while data := client.recv(4096):
                broker.sendall(data)

    for cut in cuts:
        with listener.accept()[0] as client, socket.create_connection((url.hostname, url.port)) as broker, suppress(OSError):
            threading.Thread(target=upstream, args=(client, broker), daemon=True).start()
            # A publisher's packets from the broker all have four bytes in 3.1.1.
            while (packet := broker.recv(4, socket.MSG_WAITALL)) and packet[0] != cut:
                client.sendall(packet)
            client.shutdown(socket.SHUT_RDWR)


def copies(url, cuts):
    """How often a subscriber gets one QoS 2 message of a persistent session whose connections are cut."""
    name, completed = bytes(cuts).hex(), queue.Queue()
    with socket.create_server(("127.0.0.1", 0)) as listener, Client(url, paho.MQTTv311) as subscriber:
        subscriber.subscribe(name, 2)
        threading.Thread(target=relay, args=(listener, urlsplit(url), [*cuts, None]), daemon=True).start()
        publisher = paho.Client(paho.CallbackAPIVersion.VERSION2, name, clean_session=False)
        publisher.on_publish = lambda *_: completed.put(None)
        publisher.reconnect_delay_set(0.05, 0.05)
        publisher.connect(*listener.getsockname())
        publisher.loop_start()
        for payload in [b"once", b"end"]:
            publisher.publish(name, payload, 2)
            completed.get(timeout=TIMEOUT)
        publisher.disconnect()
        publisher.loop_stop()
        return len(list(iter(lambda: subscriber.messages.get(timeout=TIMEOUT).payload, b"end")))


def reconnects(url, free_address):
    """Paho's `_messages_reconnect_reset_out` runs at each attempt to connect. The first turns `wait_for_pubcomp` into
    `resend_pubrel`, and a second turns that into `publish`. A PUBLISH after PUBREL is a new message to any broker."""
    connack, pubrec, pubcomp = 0x20, 0x50, 0x70
    with mosquitto(free_address) as oracle:
        for broker in [oracle, url]:
            equal([copies(broker, cuts) for cuts in [[pubrec], [pubrec, connack], [pubcomp], [pubcomp, connack]]], [1, 1, 1, 2])


if __name__ == "__main__":
    {it.__name__: it for it in [bridge, reconnects]}[sys.argv[1]](*sys.argv[2:])
    print("ok")
