"""The part of a Python program that sends steadily, and prints what `record.py` reads."""

import itertools
import logging
import sys
import threading
import time
from collections.abc import Callable, Mapping

IS_OVER = threading.Event()


def report(what: str, kind: str, number: object, detail: object = "") -> None:
    # One write keeps the lines of different threads apart.
    sys.stdout.write(f"{what} {kind} {number} {time.time()} {detail}\n")
    sys.stdout.flush()


def in_background(function: Callable[..., object], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def send_steadily(senders: Mapping[str, Callable[[int], object]], every_s: float) -> None:
    """Call each sender again and again in a thread of its own, from one line of input to the next."""

    def keep_sending(kind: str, send: Callable[[int], object]) -> None:
        for number in itertools.count():
            report("due", kind, number)
            try:
                send(number)
            except Exception as error:  # noqa: BLE001
                report("failed", kind, number, repr(error))
            else:
                report("done", kind, number)
            if IS_OVER.wait(every_s):
                return

    logging.basicConfig(stream=sys.stdout, format="warned %(message)s")
    print("ready", flush=True)
    sys.stdin.readline()
    threads = [in_background(keep_sending, *sender) for sender in senders.items()]
    sys.stdin.readline()
    IS_OVER.set()
    for thread in threads:
        thread.join()
    print("finished", flush=True)
    sys.stdin.readline()
