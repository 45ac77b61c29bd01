"""Lets rustc use the crates that the long tests have built."""

import json
from functools import cache
from pathlib import Path

from .process import run


@cache
def prebuilt_crates(workspace: Path) -> tuple[dict[str, str], list[str]]:
    """Returns the rlib of each crate, and the flags with which rustc finds their dependencies.

    target/ can have several builds of a crate, and only cargo knows which of them match.
    """
    cargo = ["cargo", "long", "--test", "check", "--no-run", "-q", "--message-format=json"]
    rlibs, flags = {}, []
    for message in map(json.loads, run(*cargo, cwd=workspace, within=None).stdout.splitlines()):
        for file in map(Path, message.get("filenames", [])):
            if file.suffix == ".rlib":
                rlibs[message["target"]["name"]] = str(file)
            if file.suffix in (".rlib", ".so"):
                flags.append(f"-Ldependency={file.parent}")
    return rlibs, flags
