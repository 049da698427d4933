"""What the processes of a broker, and the kernel's threads, have used so far."""

import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

KTHREADD = 2
BLOCK_BYTES = 512


def cpu(pids: Sequence[int]) -> float:
    """CPU seconds, in user space and in the kernel."""
    # The ID of a process's CPU clock, as clock_getcpuclockid computes it.
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def kernel_threads() -> dict[int, float]:
    """The CPU seconds of each of the kernel's threads. They write back the files of a broker that does not sync."""
    seconds = {}
    for pid in Path(f"/proc/{KTHREADD}/task/{KTHREADD}/children").read_text().split():
        with suppress(OSError):  # the thread has exited
            seconds[int(pid)] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
    return seconds


def kernel_cpu_since(before: dict[int, float]) -> float:
    return sum(seconds - before.get(pid, 0) for pid, seconds in kernel_threads().items())


def total(pids: Sequence[int], file: str, key: str) -> int:
    return sum(int(re.findall(rf"^{key}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[0]) for pid in pids)


def status(pids: Sequence[int], key: str) -> float:
    """MiB of a memory figure, such as VmRSS."""
    return total(pids, "status", key) / 1024


def log_files(data: Path) -> Iterator[Path]:
    """A write-ahead log is left out: it grows and shrinks by itself."""
    for folder, subfolders, names in os.walk(data):
        if "wal" in subfolders:
            subfolders.remove("wal")
        yield from (Path(folder, name) for name in names)


def deleted_log_files(pids: Sequence[int]) -> Iterator[Path]:
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                target = descriptor.readlink()
                if target.name.endswith(" (deleted)") and target.parent.name != "wal":
                    yield descriptor


def disk_space(pids: Sequence[int], data: Path) -> int:
    """The bytes of the log files, including deleted ones that are still open."""
    blocks = {}
    for path in (*log_files(data), *deleted_log_files(pids)):
        with suppress(FileNotFoundError):
            found = path.stat()
            blocks[found.st_ino] = found.st_blocks
    return sum(blocks.values()) * BLOCK_BYTES
