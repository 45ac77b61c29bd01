"""Packs a built `rolecast` into the wheel `rolecast-cli`: `pack_command.py COMMAND VERSION FOLDER`.

The command is one of the wheel's scripts, so pip puts it beside `python`, and no Python starts it.
The format is that of https://packaging.python.org/specifications/binary-distribution-format/.
"""

import argparse
import base64
import hashlib
import os
import platform
import re
import stat
import sys
import zipfile
from pathlib import Path

import third_party

ROOT = Path(__file__).resolve().parents[1]
LICENSES = ("LICENSE-APACHE", "LICENSE-MIT")
# The oldest macOS for which Rust builds by default on Apple silicon.
MACOS_OLDEST = "11.0"

METADATA = """\
Metadata-Version: 2.4
Name: rolecast-cli
Version: {version}
Summary: The rolecast command, which runs the nodes that the Python client connects to
License-Expression: MIT OR Apache-2.0
License-File: LICENSE-APACHE
License-File: LICENSE-MIT
License-File: THIRD-PARTY-LICENSES
"""
WHEEL = """\
Wheel-Version: 1.0
Generator: rolecast
Root-Is-Purelib: false
Tag: {tag}
"""


def platform_tag(command: bytes) -> str:
    """Names the oldest system that runs the command, which was built for this machine."""
    if sys.platform == "darwin":
        major = os.environ.get("MACOSX_DEPLOYMENT_TARGET", MACOS_OLDEST).split(".")[0]
        return f"macosx_{major}_0_{platform.machine()}"
    # These are the versions of glibc's symbols that the command asks for.
    minors = [int(minor) for minor in re.findall(rb"\0GLIBC_2\.(\d+)(?=[.\0])", command)]
    if not minors:
        sys.exit("the command is not linked with glibc, so its wheel would need another tag")
    return f"manylinux_2_{max(minors)}_{platform.machine()}"


def record_of(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=")
    return f"{path},sha256={digest.decode()},{len(content)}\n"


def pack(command: bytes, version: str, folder: Path) -> Path:
    name = f"rolecast_cli-{version}"
    tag = f"py3-none-{platform_tag(command)}"
    script, info = f"{name}.data/scripts/rolecast", f"{name}.dist-info"
    files = {
        script: command,
        **{f"{info}/licenses/{file}": (ROOT / file).read_bytes() for file in LICENSES},
        f"{info}/licenses/{third_party.FILE}": third_party.notices().encode(),
        f"{info}/METADATA": METADATA.format(version=version).encode(),
        f"{info}/WHEEL": WHEEL.format(tag=tag).encode(),
    }
    records = "".join(record_of(path, content) for path, content in files.items())
    files[f"{info}/RECORD"] = f"{records}{info}/RECORD,,\n".encode()

    folder.mkdir(parents=True, exist_ok=True)
    wheel = folder / f"{name}-{tag}.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for path, content in files.items():
            # Its date is fixed, so that the same command gives the same wheel.
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (stat.S_IFREG | (0o755 if path == script else 0o644)) << 16
            archive.writestr(entry, content, zipfile.ZIP_DEFLATED)
    return wheel


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", type=Path)
    parser.add_argument("version")
    parser.add_argument("folder", type=Path)
    args = parser.parse_args()
    print(pack(args.command.read_bytes(), args.version, args.folder))


if __name__ == "__main__":
    main()
