"""Tries everything against a real node, which ROLECAST_HTTP names.

ROLECAST_HTTP=http://127.0.0.1:7480 python3 node/clients/python/tests/smoke.py
With a token, it is in ROLECAST_HTTP_TOKEN. The exit code is 0 if all is well.
"""

import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from rolecast import Holding, MayHaveArrived, Mesh, Message, NotSent

# Another run at the same time has other names.
RUN = f"smoke-{os.getpid()}"
TEXT = 'grün 🌍\u2028\r\n "quoted"\0'
BYTES = bytes(range(256))


def look(mesh):
    me = mesh.node()["node"]
    assert me in [member["node"] for member in mesh.members()]
    for what in (mesh.roles, mesh.queues, mesh.electors):
        assert isinstance(what(), list)


def send_to_all_and_to_one(mesh):
    role = f"{RUN}/é?%:chat"
    with mesh.listen(role) as messages:
        assert role in [known["role"] for known in mesh.roles()]
        sent = mesh.send(role, TEXT)
        assert sent.holders == 1, sent
        assert next(messages).text == TEXT
        with ThreadPoolExecutor() as pool:
            sending = pool.submit(mesh.send, role, BYTES, to="one")
            assert next(messages).payload == BYTES
            pool.submit(mesh.send, role, b"", to=sending.result().node)
            assert next(messages).payload == b""


def send_much(mesh):
    role = f"{RUN}:large"
    large = BYTES * 4096
    with mesh.listen(role) as messages:
        mesh.send(role, large)
        assert next(messages).payload == large


def ask_and_reply(mesh):
    role = f"{RUN}:master"
    with mesh.listen(role) as messages, in_background(lambda: echo(messages)):
        for payload in (TEXT.encode(), BYTES, b"", BYTES * 4096):
            reply = mesh.request(role, payload)
            assert reply.payload == payload
            assert reply.node == mesh.node()["node"]
        messages.close()


def echo(messages):
    for message in messages:
        assert message.is_request
        assert message.reply(message.payload)
        assert not message.reply(b"twice")


def ask_nobody(mesh):
    for call in (mesh.request, mesh.send):
        try:
            call(f"{RUN}:nobody", b"?", timeout=0.5)
        except NotSent as error:
            assert error.type == "no-holder", error
        else:
            raise AssertionError("somebody answered")


def come_back(mesh):
    role = f"{RUN}:back"
    with mesh.events(role) as events:
        assert isinstance(next(events), Holding)
        mesh.send(role, "1")
        assert next_message(events).text == "1"
        (transport,) = mesh._blocking.driver._transports.values()
        transport.channel.shut_down()
        with Mesh(mesh._endpoint.url, token=mesh._endpoint._token) as sender:
            sender.send(role, "2")
            sender.send(role, "3")
        assert [next_message(events).text for _ in range(2)] == ["2", "3"]


def next_message(events):
    return next(event for event in events if isinstance(event, Message))


def do_jobs(mesh):
    queue = f"{RUN}:jobs"

    def work():
        for job in mesh.work(queue, alive=6):
            if job.payload == b"slow":
                # Longer than the node waits without a sign of life.
                threading.Event().wait(7)
            if job.payload == b"bad" or (job.payload == b"second time" and job.attempt == 1):
                job.failed("it is bad")
            elif job.payload == b"end":
                job.done()
                return
            else:
                job.done(job.payload)

    with in_background(work):
        assert mesh.submit(queue, BYTES, priority=9).payload == BYTES
        assert mesh.submit(queue, "second time").attempts == 2
        assert mesh.submit(queue, "slow", attempts=1).text == "slow"
        try:
            mesh.submit(queue, "bad", attempts=1)
        except MayHaveArrived as error:
            assert error.type == "failed", error
            assert "it is bad" in error.detail, error
        else:
            raise AssertionError("a bad job was done")
        mesh.submit(queue, "end")


@contextmanager
def in_background(function):
    """Run a function in a thread, and raise here what goes wrong there."""
    problems = []

    def run():
        try:
            function()
        except BaseException as error:
            problems.append(error)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    yield
    thread.join(timeout=60)
    assert not thread.is_alive(), "it does not end"
    if problems:
        raise problems[0]


STEPS = [
    look,
    send_to_all_and_to_one,
    send_much,
    ask_and_reply,
    ask_nobody,
    come_back,
    do_jobs,
]


def main():
    url = os.environ.get("ROLECAST_HTTP")
    if not url:
        sys.exit("ROLECAST_HTTP names no node, such as http://127.0.0.1:7480")
    with Mesh(url, token=os.environ.get("ROLECAST_HTTP_TOKEN"), timeout=60) as mesh:
        for step in STEPS:
            step(mesh)
            print(f"ok  {step.__name__.replace('_', ' ')}")


if __name__ == "__main__":
    main()
