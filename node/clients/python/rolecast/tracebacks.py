"""The traceback that a worker sends with the reason of a failure."""

from __future__ import annotations

import string
import traceback
from urllib.parse import quote

# As much as a dead letter keeps.
_BYTES_MAX = 3_000
_CUT = b"...\n"
_UNESCAPED = " " + string.punctuation.replace("%", "")
# A long message would leave no room for the frames, and the reason has it too.
_MESSAGE_CHARS_MAX = 300


def fields_of(error: BaseException) -> dict[str, str]:
    """Give the HTTP field with an exception's traceback. A long one keeps its innermost frames."""
    frames = error.__traceback__
    # The first frames are the worker's own, which has called the function.
    while frames and frames.tb_frame.f_globals.get("__name__", "").startswith("rolecast."):
        frames = frames.tb_next
    parts = traceback.format_exception(type(error), error, frames)
    lines = (line for part in parts for line in _shortened(part).splitlines())
    text = "\n".join(lines).encode(errors="backslashreplace")
    if len(text) > _BYTES_MAX:
        text = _CUT + text[len(_CUT) - _BYTES_MAX :].partition(b"\n")[2]
    return {"Rolecast-Traceback": quote(text, safe=_UNESCAPED)}


def _shortened(part: str) -> str:
    is_message = not part.lstrip(" |").startswith("File ")
    is_long = is_message and len(part) > _MESSAGE_CHARS_MAX
    return f"{part[:_MESSAGE_CHARS_MAX]}..." if is_long else part
