"""Waits until the machine is idle.

The load average cannot tell that, because it lags by minutes and so includes the previous measurement.
"""

import os
import time
from pathlib import Path

WINDOW_S = 2
# On an idle machine, all processes together keep at most this many CPUs busy.
IDLE_CPUS_MAX = 0.1


def busy_ticks() -> int:
    """Return the time in which the CPUs have worked, waited for a disk, or been taken by the hypervisor."""
    user, nice, system, _idle, iowait, irq, softirq, steal = map(int, Path("/proc/stat").read_text().split()[1:9])
    return user + nice + system + iowait + irq + softirq + steal


def busy_cpus() -> float:
    """Return the mean number of busy CPUs during the next `WINDOW_S` seconds."""
    began, before = time.monotonic(), busy_ticks()
    time.sleep(WINDOW_S)
    return max(0, busy_ticks() - before) / os.sysconf("SC_CLK_TCK") / (time.monotonic() - began)


def await_idle_machine(timeout_s: float) -> float:
    """Return the number of busy CPUs, as soon as it is at most `IDLE_CPUS_MAX` or `timeout_s` has passed."""
    # Linux would otherwise write the files of a build or of the previous measurement up to 30 s later.
    os.sync()

    deadline = time.monotonic() + timeout_s
    busy = busy_cpus()
    if busy > IDLE_CPUS_MAX and time.monotonic() < deadline:
        print(f"{busy:.2f} CPUs are busy; waiting up to {timeout_s:g} s for at most {IDLE_CPUS_MAX}", flush=True)

    while busy > IDLE_CPUS_MAX and time.monotonic() < deadline:
        busy = busy_cpus()
    return busy
