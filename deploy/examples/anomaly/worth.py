"""Evaluates a model: counts false alarms and misses at a threshold, and finds the threshold for a given recall.

`each` selects the unit of recall: faulty readings, or faults that are found at least once.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

Each = Literal["reading", "fault"]


@dataclass(frozen=True)
class Count:
    """A confusion matrix: found and missed faulty readings (or faults), and healthy readings with and without alarm."""

    found: int
    missed: int
    false_alarms: int
    quiet: int

    @property
    def recall(self) -> float:
        """Returns the fraction that was found."""
        return self.found / max(1, self.found + self.missed)


def to_find(score: np.ndarray, faults: np.ndarray, each: Each) -> np.ndarray:
    """Returns the score of each faulty reading, or the highest score of each fault. In `faults`, -1 means healthy."""
    if each == "reading":
        return score[faults >= 0]
    return np.array([score[faults == fault].max() for fault in np.unique(faults[faults >= 0])])


def count(score: np.ndarray, faults: np.ndarray, threshold: float, each: Each = "reading") -> Count:
    """Counts the results at a threshold. As on a gateway, a score above the threshold is an alarm."""
    wanted, healthy = to_find(score, faults, each) > threshold, score[faults < 0] > threshold
    return Count(int(wanted.sum()), int((~wanted).sum()), int(healthy.sum()), int((~healthy).sum()))


def threshold_for(recall: float, score: np.ndarray, faults: np.ndarray, each: Each = "reading") -> float:
    """Returns the highest threshold with at least this recall, midway between two scores to tolerate rounding."""
    wanted = np.sort(to_find(score, faults, each))[::-1]
    least = wanted[max(0, int(np.ceil(recall * len(wanted) - 1e-9)) - 1)]
    below = score[score < least]
    return float((least + below.max()) / 2) if len(below) else float(least) - 1e-6


def at_recall(recall: float, score: np.ndarray, faults: np.ndarray, each: Each = "reading") -> Count:
    """Counts at the threshold that gives this recall on these same readings. Use it only to compare models."""
    return count(score, faults, threshold_for(recall, score, faults, each), each)


def change(before: int, after: int) -> str:
    """Formats the relative change as a percentage."""
    return f"{100 * (after / before - 1):+.0f} %" if before else "-"


def table(header: list[str], rows: list[list[str]]) -> str:
    """Formats a table with the first column aligned left and the others aligned right."""
    widths = [max(len(row[n]) for row in [header, *rows]) for n in range(len(header))]

    def line(row: list[str]) -> str:
        first, *others = zip(row, widths, strict=True)
        return "  ".join([first[0].ljust(first[1]), *(cell.rjust(width) for cell, width in others)])

    return "\n".join([line(header), "  ".join("-" * width for width in widths), *map(line, rows)])
