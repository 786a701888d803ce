"""The row whose size is the number of tenants that have filled the space for dead letters without a subscriber."""

import json
import re

from benchmarks.growth_rows.sessions import RELAY_FLAGS, Event, event, ndjson, open_session
from benchmarks.growth_rows.trial import Trial, require

# A little less than a letter counts, so that the tenants fill the limit.
LETTER_BYTES = 1000
LETTERS_PER_TENANT = 2
MEASURED_TENANTS = 1000


def unmatched_task() -> Event:
    return event("task.submitted", {"text": "x" * 100}, delivery={"mode": "at_least_once"})


def post_tasks(trial: Trial, tenant: str, tasks: list[Event]) -> int:
    """Post tasks that no queue takes. Return how many the relay has accepted. The others must be rate limited."""
    outcome = json.loads(trial.request(f"/aep/events?session_id={tenant}", ndjson(tasks)))
    codes = {entry["error"]["code"] for entry in outcome["errors"]}
    require(codes <= {"rate_limited"}, f"the relay rejected a task for another reason: {outcome!s:.500}")
    return int(outcome["accepted"])


def open_tenant(trial: Trial, tenant: str) -> None:
    open_session(trial, f"session_id={tenant}&tenant_id={tenant}")


def pushed_out_letters(trial: Trial) -> int:
    counts = re.findall(r"^aep_relay_dead_letters_pushed_out_total (\d+)$", trial.request("/metrics"), re.MULTILINE)
    return sum(map(int, counts))


def post_to_full_store(trial: Trial, tenants: int) -> None:
    """Measure new tenants, each of which posts a task that pushes out a letter, and then one that is refused."""
    # The letters are equally large at both sizes, so the limit grows with the tenants.
    trial.start_relay(*RELAY_FLAGS, f"--session-unmatched-bytes={tenants * LETTERS_PER_TENANT * LETTER_BYTES}")
    for index in range(tenants):
        open_tenant(trial, f"old-{index:05}")
        post_tasks(trial, f"old-{index:05}", [unmatched_task() for _ in range(LETTERS_PER_TENANT)])

    newcomers = [f"new-{index:05}" for index in range(MEASURED_TENANTS)]
    for tenant in newcomers:
        open_tenant(trial, tenant)

    pushed_out_before = pushed_out_letters(trial)
    with trial.measuring(2 * MEASURED_TENANTS):
        for tenant in newcomers:
            require(post_tasks(trial, tenant, [unmatched_task()]) == 1, "a tenant's first task was refused")
            require(post_tasks(trial, tenant, [unmatched_task()]) == 0, "a task above a tenant's share was accepted")

    pushed_out = pushed_out_letters(trial) - pushed_out_before
    require(pushed_out == MEASURED_TENANTS, f"{MEASURED_TENANTS} new letters pushed out {pushed_out}")
