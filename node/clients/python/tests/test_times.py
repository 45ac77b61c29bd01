"""The examples of durations and dates in the manual, and the options that take them."""

import os
import re
import time
import unittest
from datetime import date, datetime, timedelta
from pathlib import Path
from unittest import mock

from rolecast.times import moment_of, seconds_of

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
