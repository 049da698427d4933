"""Decides when a broker is warm. A JVM on two cores compiles for minutes, and costs up to ten times as much per byte meanwhile."""

import glob
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass

STEADY_TURNS = 3
TOLERANCE = 0.05
MAX_TURNS = 120


@dataclass(frozen=True)
class Turn:
    """One pass through the warm-up loads."""

    cpu_s_gb: float
    jit_share: float


def jit_cpu(pids: Sequence[int]) -> float:
    """CPU seconds of the JIT compiler threads of these processes; 0 for a process that is not a JVM."""
    ticks = 0
    for path in (path for pid in pids for path in glob.glob(f"/proc/{pid}/task/*/stat")):
        try:
            with open(path) as file:
                name, fields = file.read().rsplit(")", 1)
        except OSError:  # the thread has exited
            continue
        if "CompilerThre" in name:
            ticks += sum(map(int, fields.split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")


def is_steady(turns: Sequence[Turn]) -> bool:
    """Whether none of the last turns is 5 % cheaper than the best before them, and the JIT took under 5 % of the CPU in each.

    A dearer turn is noise. The cost alone would not do: it also stays level while the JIT works through a long queue.
    """
    before, last = turns[:-STEADY_TURNS], turns[-STEADY_TURNS:]
    if not before:
        return False
    best = min(turn.cpu_s_gb for turn in before)
    return all(turn.cpu_s_gb > best * (1 - TOLERANCE) and turn.jit_share < TOLERANCE for turn in last)


def until_steady(run_turn: Callable[[], Turn]) -> list[Turn]:
    """Runs turns until the broker is steady. Exits if it never is, because its figures would mislead."""
    turns: list[Turn] = []
    while not is_steady(turns):
        if len(turns) == MAX_TURNS:
            raise SystemExit(f"the broker is not steady after {MAX_TURNS} turns: {turns}")
        turns.append(run_turn())
    return turns
