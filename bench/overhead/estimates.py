"""Turns the runs of both sides into figures that can be compared to within a percent."""

import bisect
import math
import statistics
from typing import NamedTuple

from overhead.load import Run

MIN_SAMPLES = 3


class TooFewSamplesError(Exception):
    pass


class Median(NamedTuple):
    value: float
    # Half the width of the 95% confidence interval.
    margin: float


def estimate_rates(runs: list[Run]) -> list[float]:
    """Returns each run's throughput, as the slope of a line through its progress.

    A count within a window would depend on whether its ends fall just before or after a step, in
    which many requests finish. The line covers the same units of work in all runs, because
    requests differ in length.
    """
    start = min(bisect.bisect(run.progress, run.before.at) for run in runs)
    end = min(len(run.progress) for run in runs)
    if end - start < MIN_SAMPLES:
        raise TooFewSamplesError

    lines = [
        statistics.linear_regression(range(start, end), run.progress[start:end]) for run in runs
    ]
    return [1 / line.slope for line in lines]


def estimate_ttft(run: Run) -> Median:
    """Returns milliseconds. The interval comes from order statistics, as for independent values."""
    measured = (each for each in run.samples if each.ended_at > run.before.at)
    values = sorted(1e3 * each.ttft_seconds for each in measured)
    if len(values) < MIN_SAMPLES:
        raise TooFewSamplesError

    rank = max(math.floor(len(values) / 2 - 0.98 * math.sqrt(len(values))), 0)
    return Median(statistics.median(values), (values[-1 - rank] - values[rank]) / 2)
