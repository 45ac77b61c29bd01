"""The values in a scenario: how names and variables expand, and how results are compared."""

import json
import re
from collections.abc import Callable
from typing import Any

from harness import Failure

Table = dict[str, Any]

_NAME = re.compile(r"(?<!\w)@(?=\w)")
_VARIABLE = re.compile(r"\$([\w.]+)")
_EMBEDDED = re.compile(r"\$\{([\w.]+)\}")


class Scope:
    """The variables of a scenario, and the prefix that keeps its roles apart from all others."""

    def __init__(self, prefix: str, variables: Table) -> None:
        self._prefix = prefix
        self.variables: Table = {"null": None, **variables}

    def expand(self, value: Any, **more: Any) -> Any:
        """Replace `@name`, `$variable` and `${variable}` throughout a value."""
        if isinstance(value, dict):
            return {self.expand(key): self.expand(item, **more) for key, item in value.items()}
        if isinstance(value, list):
            return [self.expand(item, **more) for item in value]
        if not isinstance(value, str):
            return value
        if whole := _VARIABLE.fullmatch(value):
            return self._look_up(whole[1], more)
        named = _NAME.sub(self._prefix, value)
        return _EMBEDDED.sub(lambda found: str(self._look_up(found[1], more)), named)

    def _look_up(self, path: str, more: Table) -> Any:
        value: Any = self.variables | more
        for key in path.split("."):
            if not isinstance(value, dict) or key not in value:
                raise Failure(f"${path} has no value")
            value = value[key]
        return value


def mismatch(expected: Any, actual: Any, path: str = "result") -> str | None:
    """Describe the first difference, or return None if `actual` matches.

    A table matches if the keys that it names match. A missing key counts as null.
    """
    if isinstance(expected, dict) and len(expected) == 1 and expected.keys() <= _MATCHERS.keys():
        ((name, argument),) = expected.items()
        is_match = _MATCHERS[name](argument, actual)
    elif isinstance(expected, dict) and isinstance(actual, dict):
        found = (mismatch(item, actual.get(key), f"{path}.{key}") for key, item in expected.items())
        return next(filter(None, found), None)
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        found = (mismatch(item, actual[at], f"{path}[{at}]") for at, item in enumerate(expected))
        return next(filter(None, found), None)
    else:
        # In Python, True equals 1.
        is_match = expected == actual and isinstance(expected, bool) == isinstance(actual, bool)
    if is_match:
        return None
    count = f" ({len(actual)} items)" if isinstance(actual, list) else ""
    return f"{path} should be {brief(expected)}, but is {brief(actual)}{count}"


def brief(value: Any) -> str:
    """Write a value as JSON on one short line."""
    return shorten(json.dumps(value, ensure_ascii=False))


def shorten(text: str) -> str:
    """Leave out the middle of a long line."""
    return text if len(text) <= 400 else f"{text[:280]} ... {text[-100:]}"


def _contains(part: Any, actual: Any) -> bool:
    if isinstance(actual, str):
        return isinstance(part, str) and part in actual
    return isinstance(actual, list) and any(mismatch(part, item) is None for item in actual)


def _is_unordered(expected: list[Any], actual: Any) -> bool:
    if not isinstance(actual, list) or len(actual) != len(expected):
        return False
    left = list(actual)
    for item in expected:
        at = next((at for at, other in enumerate(left) if mismatch(item, other) is None), None)
        if at is None:
            return False
        del left[at]
    return True


def _numbers_of(actual: Any) -> list[int] | None:
    try:
        return [int(item["payload"] if isinstance(item, dict) else item) for item in actual]
    except (KeyError, TypeError, ValueError):
        return None


_MATCHERS: dict[str, Callable[[Any, Any], bool]] = {
    "above": lambda limit, actual: isinstance(actual, int | float) and actual > limit,
    "contains": _contains,
    "exactly": lambda expected, actual: bool(expected == actual),
    "not": lambda expected, actual: mismatch(expected, actual) is not None,
    "one_of": lambda options, actual: any(mismatch(item, actual) is None for item in options),
    "unordered": _is_unordered,
    "numbers": lambda count, actual: _numbers_of(actual) == list(range(count)),
    "unordered_numbers": lambda count, actual: sorted(_numbers_of(actual) or []) == [*range(count)],
}
