"""What the benchmarks of one server share: the server itself, the load generator of tests/peers, the machine's memory."""
import argparse, json, os, re, signal, socket, statistics, struct, subprocess, sys, time, urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

HERE = os.path.dirname(os.path.abspath(__file__))
ROOT = os.path.normpath(os.path.join(HERE, "..", ".."))
PEERS = os.path.expanduser(os.environ.get("PEERS_HOME", "~/.cache/alluvium-peers"))
sys.path.insert(0, os.path.join(ROOT, "tests", "peers"))
import usage, warmup


def kload_bin() -> str:
    """Builds tests/peers/kload.c, if it has changed. Needs cc and librdkafka."""
    source, program = f"{ROOT}/tests/peers/kload.c", f"{PEERS}/bin/kload"
    if not os.path.exists(program) or os.path.getmtime(program) < os.path.getmtime(source):
        os.makedirs(os.path.dirname(program), exist_ok=True)
        subprocess.run(["cc", "-O2", "-w", "-o", program, source, "-lrdkafka", "-lpthread"], check=True)
    return program


def arguments(doc, **defaults):
    """Reads the command line: --binary (more than once), and an option for each default. Builds where no binary is named."""
    parser = argparse.ArgumentParser(description=doc, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--binary", action="append")
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=type(default), default=default)
    read = parser.parse_args()
    if not read.binary:
        subprocess.run(["cargo", "build", "--profile", "dist", "--quiet", "-p", "alluvium", "--manifest-path", f"{ROOT}/Cargo.toml"], check=True)
        read.binary = [f"{ROOT}/target/dist/alluvium"]
    return read


def fill_page_cache(dir):
    """A virtual machine's host may take free pages back, and then the first touch of each costs more than all that is measured.
    Returns the file in `dir` that fills it."""
    free = int(re.search(r"^MemFree: +(\d+)", open("/proc/meminfo").read(), re.M).group(1)) >> 10
    filled = f"{dir}/fill"
    # A hole takes page cache when it is read, and neither space nor time of the disk.
    with open(filled, "w+b") as file, open(os.devnull, "wb") as nowhere:
        file.truncate(free << 20)
        for mib in range(free):
            os.sendfile(nowhere.fileno(), file.fileno(), mib << 20, 1 << 20)
    return filled


def free_addresses(count: int) -> list[str]:
    with ExitStack() as stack:
        taken = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [f"127.0.0.1:{one.getsockname()[1]}" for one in taken]


def compare_p99s(before: list[float], during: list[float]) -> str:
    """One line about the p99s of several runs of `Server.produce_p99`, before and during some work of the server."""
    def summary(p99s: list[float]) -> str:
        return f"{statistics.median(p99s):.2f} ms (median of {len(p99s)} runs, worst {max(p99s):.2f})"
    ratio = statistics.median(during) / statistics.median(before)
    return f"produce p99 before {summary(before)}, during {summary(during)}: {ratio:.2f} times"


class Server:
    """A server on free ports, ready; `ready_s` since it was started."""

    def __init__(self, binary, *args, data=None):
        port = [] if "--listen" in args else ["--port", "0"]
        where = ["--data-dir", data, *port, "--admin-listen", "127.0.0.1:0"] if data else ["--ephemeral"]
        begun = time.monotonic()
        self.process = subprocess.Popen([binary, "server", *where, "--print-ready", "json", *args], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
        line = self.process.stdout.readline()
        self.ready_s = time.monotonic() - begun
        if not line:
            raise RuntimeError(f"{binary} did not start: code {self.process.wait()}")
        ready = json.loads(line)
        self.binary, self.http, self.amqp, self.mqtt = binary, ready.get("http"), ready.get("amqp"), ready.get("mqtt")
        self.bootstrap, self.admin, self.pid = ready["bootstrap"], ready["admin"], self.process.pid

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.end(signal.SIGTERM)

    def end(self, signal):
        if self.process.poll() is None:
            self.process.send_signal(signal)
            self.process.wait()

    def kload_command(self, mode, topic, *args):
        return [kload_bin(), mode, "-b", self.bootstrap, "-t", topic, *map(str, args)]

    def kload(self, mode, topic, *args):
        return json.loads(subprocess.run(self.kload_command(mode, topic, *args), stdout=subprocess.PIPE, check=True, text=True).stdout)

    def produce_p99(self, topic: str, rate: int, secs: float) -> float:
        """Milliseconds, with acks=all and the default linger. Not idempotent: the wait for a producer id would decide a short run."""
        done = self.kload("produce", topic, "-r", rate, "-d", secs, "-I", 0)
        if done["errors"]:
            raise RuntimeError(f"a produce failed: {done}")
        return done["p99_ms"]

    def command(self, *args: str) -> str:
        """Runs a command of the program against this server, and returns its output."""
        done = subprocess.run([self.binary, *args, "--brokers", self.bootstrap, "--timeout", "60s"], capture_output=True, text=True)
        if done.returncode:
            raise RuntimeError(f"{' '.join(args)}: {done.stderr}")
        return done.stdout

    def set_for_all_brokers(self, name: str, value: int) -> None:
        """Changes a setting at run time, by IncrementalAlterConfigs in version 0."""
        def string(text: str) -> bytes:
            return struct.pack(">h", len(text)) + text.encode()
        header, all_brokers = struct.pack(">hhih", 44, 0, 1, -1), struct.pack(">ib", 1, 4) + string("")
        request = header + all_brokers + struct.pack(">i", 1) + string(name) + b"\0" + string(str(value)) + b"\0"
        host, port = self.bootstrap.rsplit(":", 1)
        with socket.create_connection((host, int(port))) as connection, connection.makefile("rb") as answer:
            connection.sendall(struct.pack(">i", len(request)) + request)
            (code,) = struct.unpack(">16xh", answer.read(18))
        if code:
            raise RuntimeError(f"{name}={value} is refused with error {code}")

    def metrics(self) -> str:
        return urllib.request.urlopen(f"http://{self.admin}/metrics").read().decode()

    def metric(self, name):
        return float(re.search(rf"^{name} (\S+)", self.metrics(), re.M).group(1))

    def cpu_s(self):
        return usage.cpu([self.pid])

    def rss_mb(self):
        return usage.status([self.pid], "VmRSS")


def three_nodes(stack: ExitStack, binary: str, folder: str, *args: str) -> list[Server]:
    """A cluster that is killed when `stack` ends."""
    peers = free_addresses(3)

    def start(at: int) -> Server:
        node = Server(binary, "--node-id", str(at + 1), "--peer-listen", peers[at], "--seeds", ",".join(peers), *args, data=f"{folder}/{at}")
        stack.callback(node.end, signal.SIGKILL)
        return node

    with ThreadPoolExecutor(3) as pool:
        nodes = list(pool.map(start, range(3)))
    nodes[0].command("cluster", "health", "--wait")
    return nodes


def connect_when_ready(address: str) -> socket.socket:
    """A connection to a server that is starting."""
    host, port = address.split(":")
    for _ in range(1200):
        try:
            return socket.create_connection((host, int(port)))
        except ConnectionRefusedError:
            time.sleep(0.1)
    raise RuntimeError(f"nothing listens on {address}")
