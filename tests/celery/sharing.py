# mypy: disable-error-code="import-not-found"
"""What the queues and the threads of one process share. These tests need no worker."""

import sys
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from kombu import Connection, Consumer, Queue

from deployment import Deployment
from harness import eventually


class Reader:
    """A consumer of several queues, which acknowledges only when a test says so."""

    def __init__(self, connection: Any, queues: list[str], count: int) -> None:
        self.unacked: deque[Any] = deque()
        self._connection = connection
        declared = [Queue(queue) for queue in queues]
        consumer = Consumer(connection, declared, on_message=self.unacked.append)
        consumer.qos(prefetch_count=count)
        consumer.consume()

    def await_unacked(self, count: int) -> None:
        def drain() -> int:
            with suppress(TimeoutError):
                while True:
                    self._connection.drain_events(timeout=0.01)
            return len(self.unacked)

        eventually(drain, f"{count} messages", until=lambda unacked: unacked == count)

    def ack_oldest(self) -> Any:
        message = self.unacked.popleft()
        message.ack()
        return message


def queues_share_one_count(it: Deployment) -> None:
    """Each queue has a backlog. A slow machine can make one queue look empty for a moment."""
    queues, count = [f"shared-{n}" for n in range(3)], 6
    with Connection(it.url) as connection:
        for queue in queues:
            fill(connection, queue, 12)
        reader = Reader(connection, queues, count)
        reader.await_unacked(count)
        assert sum(it.queue(queue)["running"] for queue in queues) < count + len(queues)
        served: Counter[str] = Counter()
        for _ in range(24):
            served[reader.ack_oldest().delivery_info["routing_key"]] += 1
            reader.await_unacked(count)
        assert served.keys() == set(queues), served


def empty_queues_leave_the_count_to_the_others(it: Deployment) -> None:
    queues = [f"mostly-empty-{n}" for n in range(4)]
    with Connection(it.url) as connection:
        fill(connection, queues[0], 30)
        reader = Reader(connection, queues, 2)
        reader.await_unacked(2)
        fill(connection, queues[-1], 1)
        while reader.ack_oldest().delivery_info["routing_key"] != queues[-1]:
            reader.await_unacked(2)
        assert it.queue(queues[0])["waiting"], "the backlog has starved the other queue"


def a_fixed_number_of_threads(it: Deployment) -> None:
    program = """if True:
        import contextlib, threading, application, celery.exceptions, kombu
        def wait():
            with contextlib.suppress(celery.exceptions.TimeoutError):
                application.app.AsyncResult("never").get(timeout=0.01)
        connection = application.app.connection_for_read()
        for n in range(5):
            mailbox = kombu.Queue(f"mailbox-{n}", kombu.Exchange(f"exchange-{n}"), exclusive=True)
            kombu.Consumer(connection, [mailbox, kombu.Queue(f"stored-{n}")]).consume()
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=0.01)
            waiter = threading.Thread(target=wait)
            waiter.start()
            waiter.join()
        print(*sorted(thread.name for thread in threading.enumerate()))
    """
    env = {"CELERY_URL": it.url, "PYTHONPATH": str(Path(__file__).parent)}
    threads = it.lab.run(sys.executable, "-c", program, env=env).stdout.split()
    assert threads == ["MainThread", "rolecast"], threads


def fill(connection: Any, queue: str, count: int) -> None:
    producer = connection.Producer()
    for n in range(count):
        producer.publish(n, routing_key=queue)


TESTS: list[Callable[[Deployment], None]] = [
    queues_share_one_count,
    empty_queues_leave_the_count_to_the_others,
    a_fixed_number_of_threads,
]
