"""Summaries of repeated measurements."""

import json
import statistics
import sys
from collections import defaultdict
from collections.abc import Callable

Figures = dict[str, float]


def medians(rounds: int, measure: Callable[[], Figures]) -> Figures:
    samples: dict[str, list[float]] = defaultdict(list)
    for _ in range(rounds):
        figures = measure()
        print(json.dumps(figures), file=sys.stderr)
        for name, value in figures.items():
            samples[name].append(value)
    return {name: statistics.median(values) for name, values in samples.items()}


def summary(values: list[float], digits: int) -> str:
    return f"{statistics.median(values):,.{digits}f} ({min(values):,.{digits}f}-{max(values):,.{digits}f})"
