"""What the processes of a broker, and the whole machine, have used so far."""

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
BLOCK_BYTES = 512


def cpu(pids: Sequence[int]) -> float:
    """CPU seconds, in user space and in the kernel."""
    ticks = 0
    for pid in pids:
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / TICKS_PER_SECOND


def total(pids: Sequence[int], file: str, key: str) -> int:
    return sum(int(re.findall(rf"^{key}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.MULTILINE)[0]) for pid in pids)


def status(pids: Sequence[int], key: str) -> float:
    """MiB of a memory figure, such as VmRSS."""
    return total(pids, "status", key) / 1024


def reset_peak_memory(pids: Sequence[int]) -> None:
    for pid in pids:
        with suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")


def written(pids: Sequence[int]) -> int:
    """Bytes, or 0 where the kernel does not count them."""
    try:
        return total(pids, "io", "write_bytes")
    except OSError:
        return 0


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


@dataclass(frozen=True)
class Host:
    """Ticks of all the machine's processors."""

    total: int
    idle: int
    steal: int
    iowait: int

    @staticmethod
    def now() -> "Host":
        ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        return Host(total=sum(ticks), idle=ticks[3] + ticks[4], steal=ticks[7], iowait=ticks[4])

    def since(self, earlier: "Host") -> "Host":
        return Host(max(1, self.total - earlier.total), self.idle - earlier.idle, self.steal - earlier.steal, self.iowait - earlier.iowait)

    def busy_seconds(self) -> float:
        return (self.total - self.idle) / TICKS_PER_SECOND
