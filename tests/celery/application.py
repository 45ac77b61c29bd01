# mypy: disable-error-code="import-not-found", allow-untyped-decorators
"""The Celery application under test, which knows nothing of Rolecast but the URL in CELERY_URL.

Its tasks note their runs in the file `runs`, and wait for a gate, which is a file too.
"""

import json
import os
import time
from pathlib import Path
from typing import Any

from celery import Celery, shared_task
from celery.exceptions import Reject
from kombu import Exchange, Queue
from kombu.common import Broadcast


def make_app(url: str, **settings: Any) -> Any:
    app = Celery("application", broker=url, backend=url, set_as_current=False)
    app.conf.update(settings)
    return app


@shared_task
def add(left: int, right: int) -> int:
    return left + right


@shared_task
def echo(value: object) -> object:
    return value


@shared_task
def repeat(text: str, times: int) -> str:
    return text * times


@shared_task
def lengths(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


@shared_task
def fail(text: str) -> None:
    raise ValueError(text)


@shared_task(bind=True)
def note(task: Any, name: str, gate: str | None = None) -> float:
    """Acknowledged before it runs. It returns when it began."""
    return _run(task, name, gate)


@shared_task(bind=True, acks_late=True, reject_on_worker_lost=True)
def note_late(task: Any, name: str, gate: str | None = None) -> float:
    """Acknowledged after it has run."""
    return _run(task, name, gate)


@shared_task(bind=True)
def flaky(task: Any, failures: int) -> int:
    if task.request.retries < failures:
        raise task.retry(countdown=0.1)
    return int(task.request.retries)


@shared_task(bind=True)
def report_progress(task: Any, gate: str) -> str:
    task.update_state(state="PROGRESS", meta={"percent": 50})
    _await_gate(gate)
    return "complete"


@shared_task(bind=True)
def extend_chord(task: Any) -> int:
    task.add_to_chord(add.s(10, 10))
    return 1


@shared_task(bind=True, acks_late=True)
def count_twice(task: Any) -> int:
    """Report its end to its chord twice, as a task does that is delivered again."""
    task.backend.on_chord_part_return(task.request, "SUCCESS", 1)
    return 1


@shared_task
def return_no_json() -> object:
    return object()


@shared_task(acks_late=True)
def refuse() -> None:
    raise Reject("no", requeue=False)


def _run(task: Any, name: str, gate: str | None) -> float:
    began = time.time()
    run = {
        "name": name,
        "worker": task.request.hostname,
        "pid": os.getpid(),
        "redelivered": task.request.delivery_info["redelivered"],
    }
    with open("runs", "a") as runs:
        runs.write(f"{json.dumps(run)}\n")
    if gate is not None:
        _await_gate(gate)
    return began


def _await_gate(gate: str) -> None:
    while not Path(gate).exists():
        time.sleep(0.05)


app = make_app(
    os.environ.get("CELERY_URL", "rolecast://"),
    broker_transport_options={"alive": float(os.environ.get("CELERY_ALIVE", "30"))},
    task_queues=[
        Queue("celery"),
        Queue("other"),
        Queue("feeds", Exchange("news", "topic"), routing_key="feed.#"),
        Broadcast("everyone"),
    ],
)
