"""A schemathesis hook that shortens how long requests wait.

A value fixed in its configuration would also replace the invalid ones, and it would then expect a valid request to be refused.
"""

import re
from typing import Any

import schemathesis

SHORT = {"timeout": "0.2", "deadline": "0.2", "wait": "0"}
# The schema `Duration` of the API description.
DURATION = re.compile(r"[0-9]{1,6}(\.[0-9]{1,3})?(ms|s|m|min|h|d)?")


@schemathesis.hook
def before_call(
    context: schemathesis.HookContext, case: schemathesis.Case[Any], kwargs: dict[str, object]
) -> None:
    """Replaces valid and missing durations, and leaves invalid ones."""
    for parameter in case.operation.query:
        short, value = SHORT.get(parameter.name), case.query.get(parameter.name, "0")
        if short is not None and DURATION.fullmatch(str(value)):
            case.query[parameter.name] = short
