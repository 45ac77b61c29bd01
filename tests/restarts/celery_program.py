# mypy: disable-error-code="import-not-found", allow-untyped-decorators
"""A Celery application with two workers, which are its child processes."""

import os
import subprocess
import sys

from celery import Celery

from traffic import report, send_steadily

_HOSTS = [url.removeprefix("http://") for url in os.environ["ROLECAST_URL"].split(",")]
_URL = ";".join(f"rolecast://:{os.environ['ROLECAST_TOKEN']}@{host}" for host in _HOSTS)

app = Celery("celery_program", broker=_URL, backend=_URL)
app.conf.update(worker_redirect_stdouts=False, worker_log_format="warned %(message)s")


@app.task(name="note")
def note(kind: str, number: int) -> None:
    report("got", kind, number)


def main() -> None:
    worker = [sys.executable, "-m", "celery", "--quiet", "--app", "celery_program", "worker"]
    for name in ("first", "second"):
        subprocess.Popen([*worker, "--hostname", f"{name}@test", "--concurrency", "1"])
    while len(app.control.ping(timeout=1)) < 2:
        pass
    send_steadily({"tasks": lambda number: note.delay("tasks", number).get(30)}, every_s=0.02)


if __name__ == "__main__":
    main()
