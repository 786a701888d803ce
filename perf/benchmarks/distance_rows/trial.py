"""What every row of the table is measured with."""

from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Trial:
    binary: Path
    # An empty directory for this row alone.
    directory: Path
    round_trip_ms: int
    # The number of commands, questions, hooks, devices or consumers.
    count: int
    limit_s: float

    def describe_crowd(self, finished: int, seconds: float) -> str:
        """Return the time that the clients needed, or how many finished within the limit."""
        if finished == self.count:
            return f"{seconds:.2f} s" if seconds < 10 else f"{seconds:.0f} s"
        return f"{finished:,} of {self.count:,} in {seconds:.0f} s"
