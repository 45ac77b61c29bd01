"""An application of the Python client. Its parts have connections of their own, as processes would."""

import threading
import time

import rolecast

from traffic import IS_OVER, in_background, report, send_steadily

HAS_OWNER = threading.Event()


def receive(kind: str, messages: rolecast.Messages) -> None:
    for message in messages:
        report("got", kind, message.text)
        message.reply("")


def work(mesh: rolecast.Mesh, kind: str) -> None:
    def run(job: rolecast.Job) -> None:
        report("got", kind, job.text)
        if kind == "long-job":
            IS_OVER.wait()
        time.sleep(0.02)

    mesh.work(f"python:{kind}", run)


def contend() -> None:
    mesh = rolecast.Mesh(shuffle=True)
    while True:
        with mesh.own("python:lock") as owner:
            report("got", "lock", owner.fence)
            HAS_OWNER.set()
            while not owner.lost:
                time.sleep(0.05)
            report("failed", "lock", owner.fence)


def main() -> None:
    server = rolecast.Mesh(shuffle=True, drain_on_sigterm=False)
    for kind in ("messages", "requests"):
        in_background(receive, kind, server.listen(f"python:{kind}"))
    for kind in ("jobs", "kept-jobs", "long-job"):
        in_background(work, server, kind)
    for _ in range(2):
        in_background(contend)
    HAS_OWNER.wait()
    client = rolecast.Mesh(shuffle=True)
    send_steadily(
        {
            "messages": lambda number: client.publish("python:messages", str(number)),
            "requests": lambda number: client.request("python:requests", str(number)),
            "jobs": lambda number: client.submit("python:jobs", str(number)),
            "kept-jobs": lambda number: client.submit("python:kept-jobs", str(number), keep="1h"),
            "long-job": lambda number: client.submit("python:long-job", str(number), keep="1h"),
        },
        every_s=0.02,
    )


if __name__ == "__main__":
    main()
