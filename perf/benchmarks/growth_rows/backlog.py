"""The row whose size is the number of tracked tasks that wait for an absent worker."""

from benchmarks.growth_rows.sessions import RELAY_FLAGS, Streams, open_session, post
from benchmarks.growth_rows.trial import Trial
from benchmarks.growth_rows.workers import LONG_ACK_TIMEOUT_MS, PRODUCER, WORKERS, acknowledgement, require_pending, submit

BATCH_TASKS = 100


def fill_and_drain(trial: Trial, tasks: int) -> None:
    """Measure tasks that are all posted before the worker connects. It reads all of them before it acknowledges any."""
    trial.start_relay(*RELAY_FLAGS, f"--session-max-pending={tasks}")
    tracked = {"types": "task.submitted", "delivery_mode": "at_least_once", "ack_timeout_ms": LONG_ACK_TIMEOUT_MS}
    open_session(trial, WORKERS, tracked)
    open_session(trial, PRODUCER)
    worker = Streams(trial, "task.submitted")

    with trial.measuring(tasks):
        for _ in range(tasks // BATCH_TASKS):
            submit(trial, BATCH_TASKS)
        require_pending(trial, tasks)

        worker.open("worker", WORKERS)
        acknowledgements = [acknowledgement(task) for _, task in worker.take(tasks)]
        for first in range(0, tasks, BATCH_TASKS):
            post(trial, WORKERS, acknowledgements[first : first + BATCH_TASKS])

    require_pending(trial, 0)
