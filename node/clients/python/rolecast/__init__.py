"""Talk to roles, not to processes: the client of a Rolecast node.

```python
from rolecast import Mesh

mesh = Mesh("http://127.0.0.1:7480")
for message in mesh.listen("db:master"):
    message.reply(b"42")
```
"""

from .errors import JobFailed, MayHaveArrived, NotSent, RolecastError, Unreachable
from .events import (
    Closed,
    Event,
    Gap,
    Holding,
    Lagged,
    Lost,
    MeshEvent,
    Message,
    Missed,
    NoQuorum,
    Owner,
    Skipped,
    Started,
    Taken,
    Unread,
)
from .headers import Headers, add_headers
from .jobs import Part
from .kept import DeadLetter, Kept, KeptMessage
from .listening import Events, Messages, Ownership
from .mesh import Mesh, Ticket
from .operations import JobStatus, NoReply, Reply, Result, Sent, VisitorToken
from .payload import Payload
from .prefetching import Prefetcher
from .schedules import Schedule, ScheduledJob, ScheduleInfo, ScheduleSkips
from .working import Job

__all__ = [
    "Closed",
    "DeadLetter",
    "Event",
    "Events",
    "Gap",
    "Headers",
    "Holding",
    "Job",
    "JobFailed",
    "JobStatus",
    "Kept",
    "KeptMessage",
    "Lagged",
    "Lost",
    "MayHaveArrived",
    "Mesh",
    "MeshEvent",
    "Message",
    "Messages",
    "Missed",
    "NoQuorum",
    "NoReply",
    "NotSent",
    "Owner",
    "Ownership",
    "Part",
    "Payload",
    "Prefetcher",
    "Reply",
    "Result",
    "RolecastError",
    "Schedule",
    "ScheduleInfo",
    "ScheduleSkips",
    "ScheduledJob",
    "Sent",
    "Skipped",
    "Started",
    "Taken",
    "Ticket",
    "Unreachable",
    "Unread",
    "VisitorToken",
    "add_headers",
]
