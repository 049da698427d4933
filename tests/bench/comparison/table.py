"""Prints results as a Markdown table. Figures are medians, and a ratio above 1 means that Alluvium is ahead."""

import statistics
from collections.abc import Callable
from dataclasses import dataclass

from .loads import Load
from .meter import Sample

HEADER = "| load | unit | units/s | CPU µs/unit | latency, ms | spread |\n" + "| --- " * 6 + "|"


@dataclass(frozen=True)
class Side:
    name: str
    rounds: list[Sample]


def rate(sample: Sample) -> float:
    return sample.units / sample.secs


def cpu_us(sample: Sample) -> float:
    return sample.cpu_secs / sample.units * 1e6


def rounded(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.10g}"


def cell(ours: Side, rival: Side | None, figure: Callable[[Sample], float]) -> str:
    """Our figure, the rival's, and the ratio, which is bold where the rival is ahead."""
    own = statistics.median(map(figure, ours.rounds))
    if rival is None:
        return rounded(own)

    other = statistics.median(map(figure, rival.rounds))
    ratio = own / other if figure is rate else other / own
    emphasis = "**" if round(ratio, 2) < 1 else ""
    return f"{rounded(own)} : {rounded(other)} ({emphasis}{ratio:.2f}{emphasis})"


def spread(side: Side) -> str:
    """How far the rate or the CPU time of a round is from its median, at most."""
    distances = []
    for figure in (rate, cpu_us):
        values = [figure(sample) for sample in side.rounds]
        distances += [abs(value / statistics.median(values) - 1) for value in values]
    return f"{max(distances):.0%}"


def percentile(name: str) -> Callable[[Sample], float]:
    return lambda sample: sample.percentile_ms(name)


def row(load: Load, ours: Side, rival: Side | None) -> str:
    cells = [
        ", ".join(filter(None, [load.title, ours.name, f"against {load.rival.name}" if load.rival else ""])),
        load.unit,
        "" if load.has_fixed_rate else cell(ours, rival, rate),
        cell(ours, rival, cpu_us),
        "; ".join(f"{name} {cell(ours, rival, percentile(name))}" for name in load.percentiles),
        " : ".join(spread(side) for side in (ours, rival) if side),
    ]
    return f"| {' | '.join(cells)} |"
