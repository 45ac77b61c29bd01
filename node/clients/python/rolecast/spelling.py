"""Rewrites the HTTP parameters in a node's errors as the keyword arguments of this client.

The node names a parameter in backticks, as the first word of an error, or with a value in a remedy
such as `add as=NAME`. The values and names that it quotes from the call stay as they are.
"""

from __future__ import annotations

import re

_NAMED = re.compile(r"(?<=`)[a-z_]+(?=`)|^[a-z_]+(?=[= ])")
_SETTING = re.compile(r"(?<!\S)([a-z_]+)=(\w+)")
# An invalid value, as in `keep=1 month: a duration is`.
_QUOTES_VALUE = re.compile(r"[a-z_]+=(?!true )")


def respelled(detail: str, path: str) -> str:
    """Give the text of a node's refusal of a call to this path, in the terms of this client."""
    names = {"from": "start", "new": "start", "as": "kept_as"}
    if path.startswith("/v1/roles/"):
        names["message_key"] = "key"

    def name_of(found: re.Match[str]) -> str:
        return names.get(found[0], found[0])

    def setting_of(found: re.Match[str]) -> str:
        return f"{names.get(found[1], found[1])}={_literal(found[2])}"

    detail = detail.replace("from, since and new each", "from and since each")
    if not _QUOTES_VALUE.match(detail):
        detail = _SETTING.sub(setting_of, detail)
    return _NAMED.sub(name_of, detail)


def _literal(value: str) -> str:
    if value == "true":
        return "True"
    # A word in capitals stands for a value.
    return value if value.isdigit() or value.isupper() else f'"{value}"'
