"""Namespaces, for tests that need fixed ports, links or mounts. All of those end with the test."""

import os
import sys
from collections.abc import Mapping

_MARK = "TEST_IS_ISOLATED"
# The shell stays as process 1, and reaps the programs that have outlived their parents.
_INIT = f'PATH="$PATH:/usr/sbin" ip link set lo up && {_MARK}=1 "$@"; exit $?'


def isolated(*command: str) -> list[str]:
    """Wrap a command, so that it has a network, mounts and process ids of its own.

    This needs root, or user namespaces.
    """
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    namespaces = ["--net", "--pid", "--mount-proc", "--kill-child"]
    return ["unshare", *user, *namespaces, "sh", "-c", _INIT, "sh", *command]


def is_isolated() -> bool:
    """Say whether `isolated` has started this process."""
    return _MARK in os.environ and os.getppid() == 1


def isolate(env: Mapping[str, str] = os.environ) -> None:
    """Start this script again in namespaces, with this environment. It returns only there."""
    if not is_isolated():
        os.execvpe("unshare", isolated(sys.executable, *sys.argv), env)
