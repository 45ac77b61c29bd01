"""The traceback that a dead letter keeps of the exception of a job."""

from rolecast import JobFailed

from . import real_job_ends
from .harness import eventually


def bounce(address):
    raise KeyError(address)


def ping(depth):
    return pong(depth - 1) if depth else bounce("\udcff 100% Zürich " * 500)


def pong(depth):
    return ping(depth)


class Tracebacks(real_job_ends.JobCase):
    def dead_letter(self, function):
        self.work(function)
        with self.assertRaises(JobFailed) as raised:
            self.submit(b"", keep="1h", attempts=1)
        (letter,) = eventually(lambda: list(self.mesh.kept(self.name).dead()))
        self.assertEqual(letter.reason, raised.exception.reason)
        return letter

    def test_it_has_the_frames_and_the_cause_and_the_reason_stays_short(self):
        def send(job):
            try:
                bounce("100%41")
            except KeyError as error:
                raise ValueError("no address") from error

        letter = self.dead_letter(send)
        self.assertEqual(letter.reason, "ValueError: no address; caused by KeyError: '100%41'")
        self.assertRegex(letter.traceback, r"(?s)^Traceback.*in bounce\n.*100%41.*in send\n")
        self.assertTrue(letter.traceback.endswith("\nValueError: no address"))

    def test_a_long_one_keeps_its_innermost_frames(self):
        letter = self.dead_letter(lambda job: ping(100))
        self.assertLessEqual(len(letter.traceback.encode()), 3_000)
        self.assertRegex(letter.traceback, r"(?s)^\.\.\.\n.*in bounce\n.*KeyError: .*Zürich")


class AioTracebacks(Tracebacks):
    is_aio = True
