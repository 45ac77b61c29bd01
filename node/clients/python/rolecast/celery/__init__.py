"""Celery on Rolecast: a kombu transport and a result backend, which need `rolecast[celery]`.

An application imports nothing from here. It sets `broker_url` and `result_backend` to
`rolecast://HOST:PORT`.
"""

import re
from importlib import metadata

_OLDEST = (5, 5)


def _refuse_if_old(package: str) -> None:
    """Fail at the start, because an older version would fail only in the middle of some task."""
    try:
        version = metadata.version(package)
    except metadata.PackageNotFoundError:
        return
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < _OLDEST:
        oldest = ".".join(map(str, _OLDEST))
        # Celery would report an ImportError as an unknown backend.
        raise RuntimeError(
            f"Rolecast needs {package} {oldest} or later, but {version} is installed: "
            f'run pip install --upgrade "celery>={oldest},<6" "kombu>={oldest},<6"'
        )


_refuse_if_old("celery")
_refuse_if_old("kombu")
