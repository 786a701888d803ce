"""Judges the soak's memory samples and traffic counts, and prints them."""

from dataclasses import dataclass

# The manual's promise, as a multiple of the memory budget.
PROMISE = 1.25
# How much a peak of the last quarter may exceed that of the second, as a share of the budget. The
# kernel's peak depends on when a wave is sampled.
RESIDENT_GROWTH_MAX = 0.02
KERNEL_GROWTH_MAX = 0.1


@dataclass
class Sample:
    seconds: float
    resident_mib: float
    kernel_mib: float
    closed_mib: float
    vanished_sockets: int

    @property
    def total_mib(self) -> float:
        return self.resident_mib + self.kernel_mib


def quarters(samples: list[Sample]) -> list[list[Sample]]:
    count = len(samples)
    return [samples[index * count // 4 : (index + 1) * count // 4] for index in range(4)]


def print_memory(samples: list[Sample]) -> None:
    print("| Peak MiB until | Resident | Kernel | Of that, closed sockets | Total | Sockets of vanished peers |")
    print("|---:|---:|---:|---:|---:|---:|")
    for part in filter(None, quarters(samples)):
        names = ("resident_mib", "kernel_mib", "closed_mib", "total_mib")
        peaks = " | ".join(f"{max(getattr(sample, name) for sample in part):.1f}" for name in names)
        print(f"| {part[-1].seconds:.0f} s | {peaks} | {max(sample.vanished_sockets for sample in part)} |")


def promise_failures(samples: list[Sample], budget_mib: float) -> list[str]:
    peak = max(sample.total_mib for sample in samples)
    if peak <= PROMISE * budget_mib:
        return []
    return [f"the total reached {peak:.1f} MiB, but the promise is {PROMISE * budget_mib:.0f} MiB"]


def growth_failures(samples: list[Sample], budget_mib: float) -> list[str]:
    """Compares the last quarter with the second. The first quarter fills the caches."""
    _, second, _, last = quarters(samples)
    failures = []
    for kind, share in (("resident", RESIDENT_GROWTH_MAX), ("kernel", KERNEL_GROWTH_MAX)):
        before, after = (max(getattr(sample, f"{kind}_mib") for sample in part) for part in (second, last))
        if after - before > share * budget_mib:
            failures.append(f"{kind} memory did not level off: its peak rose from {before:.1f} to {after:.1f} MiB")
    return failures


def traffic_failures(counts: dict[str, int]) -> list[str]:
    return [f"there were no {name}" for name, count in counts.items() if not count]
