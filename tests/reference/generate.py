"""Checks or updates the generated parts of docs/reference. `.ci/reference` runs it.

A part lies between the lines `<!-- generated: NAME -->` and `<!-- end -->`. The text around the
parts is edited in the page itself.
"""

import argparse
import difflib
import re
import sys

import commands
import configuration
import metrics
import routes
from harness import Failure, Lab, Node, exit_on_signals
from sources import ROOT, product_code

PAGES = ROOT / "docs/reference"
PART = re.compile(r"(<!-- generated: (.*?) -->\n).*?(<!-- end -->)", re.DOTALL)
# The demo passes this to its own processes.
INTERNAL_VARIABLES = {"ROLECAST_DEMO_SECRET"}


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/reference", description=__doc__)
    parser.add_argument("rolecast", help="the command, built from this checkout")
    parser.add_argument("--update", action="store_true", help="write the pages")
    arguments = parser.parse_args()
    check_variables()
    stale = []
    for name, parts in generate(arguments.rolecast).items():
        old = (PAGES / name).read_text("utf-8")
        new = fill(old, parts)
        if arguments.update:
            (PAGES / name).write_text(new, "utf-8")
        elif new != old:
            stale.append(name)
            lines = (old.splitlines(keepends=True), new.splitlines(keepends=True))
            sys.stdout.writelines(difflib.unified_diff(*lines, name, "generated", n=0))
    if stale:
        update = f".ci/reference {arguments.rolecast} --update"
        raise Failure(f"out of date: {', '.join(stale)}. Build the command, then run `{update}`")
    check_routes()


def generate(rolecast: str) -> dict[str, dict[str, str]]:
    """Return the parts of each page."""
    with Lab(rolecast) as lab:
        node = Node(lab, "--config", lab.write("node.toml", metrics.CONFIGURATION)).start()
        return {
            "commands.md": commands.render(lab),
            "configuration.md": configuration.render(lab),
            "http-routes.md": routes.render(node.call("GET /v1/openapi.json").json()),
            "metrics.md": metrics.render(node),
        }


def fill(page: str, parts: dict[str, str]) -> str:
    if different := parts.keys() ^ {part[2] for part in PART.finditer(page)}:
        raise Failure(f"a page and its generator disagree about the parts {sorted(different)}")
    return PART.sub(lambda part: f"{part[1]}\n{parts[part[2]]}\n\n{part[3]}", page)


def check_variables() -> None:
    """The sources describe no variable in one place, so only the names are compared."""
    used = set(re.findall(r'"(ROLECAST_\w+)"', product_code())) - INTERNAL_VARIABLES
    page = (PAGES / "commands.md").read_text("utf-8")
    if different := used ^ set(re.findall(r"^\| `(ROLECAST_\w+)", page, re.MULTILINE)):
        raise Failure(f"add or remove {sorted(different)} in the variables of commands.md")


def check_routes() -> None:
    """The page also has to name the routes that the OpenAPI description leaves out."""
    page = (PAGES / "http-routes.md").read_text("utf-8")
    for method, path in re.findall(r'Route::(\w+)\(\s*"(/.*?)"', product_code()):
        if (route := f"`{method.upper()} {path}`") not in page:
            raise Failure(f"http-routes.md lacks {route}: rebuild, or name it in the introduction")


if __name__ == "__main__":
    exit_on_signals()
    try:
        main()
    except Failure as failure:
        sys.exit(f"reference: {failure}")
