"""The rows whose size is the number of workers. The workers share one session, and each runs one task at a time."""

import json

from benchmarks.growth_rows.sessions import RELAY_FLAGS, Event, Streams, event, open_session, post
from benchmarks.growth_rows.trial import Trial, require

WORKERS = "session_id=workers"
PRODUCER = "session_id=producer"
BUSY_TASKS = 1000
PROGRESS_REPORTS = 1500
FLEET_TASKS = 2000
# Workers read their streams after this many posts, so that none becomes a slow consumer.
POSTS_PER_READ = 100
LONG_ACK_TIMEOUT_MS = 3_600_000
FREEZE_ACK_TIMEOUT_MS = 1000


def start_fleet(trial: Trial, workers: int, queues: int = 1, ack_timeout_ms: int = LONG_ACK_TIMEOUT_MS) -> Streams:
    """Start a relay with idle workers. Return their streams, which collect tasks."""
    trial.start_relay(*RELAY_FLAGS)

    options = {"delivery_mode": "at_least_once", "prefetch": 1, "ack_timeout_ms": ack_timeout_ms}
    filters = [{"queue": f"q{index}", "types": "task.submitted", "topic": f"q{index}"} for index in range(queues)]
    open_session(trial, WORKERS, *(one | options for one in filters))
    open_session(trial, PRODUCER)

    fleet = Streams(trial, "task.submitted")
    for index in range(workers):
        fleet.open(f"w{index}", f"{WORKERS}&worker_id=w{index}&worker_events=own")
    return fleet


def observe(trial: Trial, kind: str) -> Streams:
    """Subscribe to a type of event in a dedicated session. Return its stream."""
    query = f"session_id={kind}"
    open_session(trial, query, {"types": kind})
    observer = Streams(trial, kind)
    observer.open(kind, query)
    return observer


def submit(trial: Trial, tasks: int, queues: int = 1) -> None:
    post(trial, PRODUCER, [event("task.submitted", {}, topic=f"q{index % queues}") for index in range(tasks)])


def about_task(kind: str, worker: str, task: Event) -> Event:
    return event(kind, {"worker_id": worker, "attempt": task["delivery"]["attempt"]}, causation_id=task["id"])


def acknowledgement(task: Event) -> Event:
    attempt = {"sequence": task["delivery"]["sequence"], "attempt": task["delivery"]["attempt"]}
    return event("event.acknowledged", {"acknowledged_event_id": task["id"], **attempt})


def post_as_workers(trial: Trial, fleet: Streams, bodies: list[list[Event]]) -> None:
    for index, body in enumerate(bodies):
        post(trial, WORKERS, body)
        if index % POSTS_PER_READ == 0:
            fleet.read()


def require_pending(trial: Trial, count: int) -> None:
    stats = json.loads(trial.request("/aep/api/stats"))
    require(stats["pending"] == count and not stats["deadLettered"], f"expected {count} pending tasks: {stats}")


def post_to_busy_fleet(trial: Trial, workers: int, workers_per_queue: int = 10) -> None:
    """Measure one POST of tasks that must all wait."""
    queues = workers // workers_per_queue
    fleet = start_fleet(trial, workers, queues)
    submit(trial, workers, queues)
    fleet.take(workers)

    with trial.measuring(BUSY_TASKS):
        submit(trial, BUSY_TASKS, queues)

    require_pending(trial, workers + BUSY_TASKS)
    fleet.drain()
    require(not fleet.received, "a busy worker got a second task")


def post_to_many_queues(trial: Trial, workers: int) -> None:
    post_to_busy_fleet(trial, workers, workers_per_queue=4)


def report_progress(trial: Trial, workers: int) -> None:
    """Measure progress reports, each in a separate POST, from workers that all hold a task."""
    fleet = start_fleet(trial, workers)
    observer = observe(trial, "task.progress")
    submit(trial, workers)
    held = fleet.take(workers)
    reports = [[about_task("task.progress", *held[index % workers])] for index in range(PROGRESS_REPORTS)]

    with trial.measuring(PROGRESS_REPORTS):
        post_as_workers(trial, fleet, reports)
        observer.take(PROGRESS_REPORTS)
        fleet.drain()


def freeze_fleet(trial: Trial, workers: int) -> None:
    """Measure from when every worker holds a task until every task has timed out and been sent again."""
    fleet = start_fleet(trial, workers, ack_timeout_ms=FREEZE_ACK_TIMEOUT_MS)
    submit(trial, workers)
    first_attempts = fleet.take(workers)

    with trial.measuring(workers):
        fleet.drain()
        require(not fleet.received, "a task timed out before the measurement began; the machine is too busy")
        retries = fleet.take(workers)

    retried_ids = {task["id"] for _, task in retries}
    require(retried_ids == {task["id"] for _, task in first_attempts}, "a task was not retried")


def complete_tasks(trial: Trial, workers: int) -> None:
    """Measure tasks from their POST to their acknowledgement, with one progress report and one result for each."""
    fleet = start_fleet(trial, workers)
    observer = observe(trial, "task.completed")

    with trial.measuring(FLEET_TASKS):
        submit(trial, FLEET_TASKS)
        for _ in range(FLEET_TASKS // workers):
            held = fleet.take(workers)
            reports = [[about_task("task.progress", worker, task)] for worker, task in held]
            results = [[about_task("task.completed", worker, task), acknowledgement(task)] for worker, task in held]
            post_as_workers(trial, fleet, reports + results)
            observer.take(workers)
        fleet.drain()

    require_pending(trial, 0)
