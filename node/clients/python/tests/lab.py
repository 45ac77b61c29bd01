"""A lab for the command in ROLECAST_BIN, and for programs that use this client."""

import os
import sys
from pathlib import Path

from .harness import Lab


class ClientLab(Lab):
    def __init__(self):
        binary = os.environ.get("ROLECAST_BIN")
        if not binary or not os.access(binary, os.X_OK):
            raise RuntimeError("set ROLECAST_BIN to the command, such as target/debug/rolecast")
        super().__init__(os.path.abspath(binary))
        self.env["PYTHONPATH"] = str(Path(__file__).resolve().parents[1])

    def python(self, source, *arguments):
        return self.start(sys.executable, "-B", "-u", "-c", source, *arguments)
