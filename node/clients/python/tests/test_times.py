"""The examples of durations and dates in the manual, and the options that take them."""

import os
import re
import time
import unittest
from datetime import date, datetime, timedelta
from pathlib import Path
from unittest import mock

from rolecast import times
from rolecast.times import moment_of, range_of, seconds_of

PAGE = Path(__file__).parents[4] / "docs/reference/times.md"


def examples(heading):
    section = PAGE.read_text().split(f"\n## {heading}")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(.*)` \| (.*) \|$", section, re.MULTILINE)
    assert len(rows) > 10
    return rows


class Times(unittest.TestCase):
    def test_the_durations_of_the_manual(self):
        for text, seconds in examples("Durations"):
            with self.subTest(text):
                if seconds == "refused":
                    self.assertRaisesRegex(ValueError, "a duration is", seconds_of, text)
                else:
                    self.assertAlmostEqual(seconds_of(text), float(seconds))
        self.assertEqual(seconds_of(timedelta(hours=1.5)), 5400)

    def test_local_dates_become_utc_and_other_texts_are_left_to_the_node(self):
        self.addCleanup(time.tzset)
        with mock.patch.dict(os.environ, TZ="CET-1CEST,M3.5.0,M10.5.0/3"):
            time.tzset()
        for text, utc in examples("Dates"):
            with self.subTest(text):
                if not re.fullmatch(r"[\dT: -]+", text) or re.search(r":\d\d-", text):
                    self.assertEqual(moment_of(text), text)
                elif utc == "refused":
                    self.assertRaises(ValueError, moment_of, text)
                else:
                    self.assertEqual(moment_of(text), utc.replace("Z", "+00:00"))
        self.assertEqual(moment_of(date(2027, 1, 5)), "2027-01-04T23:00:00+00:00")
        self.assertEqual(moment_of(datetime(2027, 1, 5, 8)), "2027-01-05T07:00:00+00:00")
        self.assertEqual(repr(moment_of(20270105)), "20270105.0")

    def test_a_date_is_no_duration(self):
        self.assertRaisesRegex(TypeError, "a duration is", seconds_of, datetime(2027, 1, 5))

    def test_a_delay_that_has_passed_is_none(self):
        for delay in (-0.001, -5, timedelta(days=-1)):
            self.assertEqual(times.delay_of(delay), 0)

    def test_a_back_off_is_a_pair_a_text_or_one_pause(self):
        for pauses in (("1s", timedelta(minutes=10)), [1, 600], "1s..10m"):
            self.assertEqual(range_of(pauses), "1.000000..600.000000")
        for pause in ("15", "15s", 15, timedelta(seconds=15)):
            self.assertEqual(range_of(pause), "15.000000..15.000000")
        self.assertRaisesRegex(ValueError, "a back-off is", range_of, (1, 2, 3))
