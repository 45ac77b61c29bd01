#!/usr/bin/env python3
"""Print the first days on which Vixie cron runs some expressions, as the package cronsim has them.

pip install cronsim && python3 cron_days.py > cron-days.txt
"""

from datetime import datetime
from itertools import islice, product

from cronsim import CronSim

DAYS = [
    "*",
    "*/1",
    "*/2",
    "*/10",
    "*,5",
    "5,*/10",
    "13",
    "1-7",
    "1-31",
    "2-20/6",
    "15/5",
    "L",
]
WEEKDAYS = [
    "*",
    "*/2",
    "*/7",
    "*,1",
    "1,*/3",
    "0",
    "7",
    "5-7",
    "0-6",
    "MON-FRI",
    "1-5/2",
    "5#2",
]

for day, weekday in product(DAYS, WEEKDAYS):
    expression = f"0 3 {day} * {weekday}"
    times = islice(CronSim(expression, datetime(2027, 1, 1)), 6)
    if days := " ".join(f"{time:%y-%m-%d}" for time in times):
        print(f"{expression}: {days}")
