"""The reference of commands, from clap's help."""

import re
from collections.abc import Iterator
from dataclasses import dataclass

from harness import Lab
from markup import blocks, from_help, link, prose, table

Section = dict[str, str]
"""The help of each option, argument or subcommand under one heading."""

# The options under these headings are listed once, and not for each command.
SHARED = ("Joining the mesh", "Other machines")
SECTION = re.compile(r"([A-Z][^\n]*):\n((?:(?: .*)?\n)+)")
ENTRY = re.compile(r"^ {2,6}(\S+(?: \S+)*)(.*(?:\n(?: {7}.*)?$)*)", re.MULTILINE)


@dataclass
class Help:
    name: str
    about: str
    usage: str
    sections: dict[str, Section]
    notes: str
    """The examples and whatever else follows the options."""


def read_help(lab: Lab, *path: str) -> Help:
    # Without a terminal, clap wraps its lines at COLUMNS.
    plain = {"COLUMNS": "100000", "NO_COLOR": "1"}
    text = lab.run("rolecast", *path, "--help", executable=lab.rolecast, env=plain).stdout
    about, rest = text.split("\n\nUsage: ", 1)
    usage, rest = rest.split("\n\n", 1)
    sections = {}
    while (section := SECTION.match(rest)) and not section[1].startswith(("Example", "Try it")):
        entries = ENTRY.findall(section[2])
        sections[section[1]] = {term: _one_line(meaning) for term, meaning in entries}
        rest = rest[section.end() :]
    usage = re.sub(r"\n +", "\n", usage)
    return Help(" ".join(["rolecast", *path]), about, usage, sections, rest.strip())


def render(lab: Lab) -> dict[str, str]:
    groups = read_help(lab).sections
    shared = {"Options": groups.pop("Options")}
    commands = [each for group in groups.values() for name in group for each in _tree(lab, name)]
    for heading in SHARED:
        uses = [command.sections[heading] for command in commands if heading in command.sections]
        common = (row for row in uses[0].items() if all(row in use.items() for use in uses))
        shared[heading] = dict(common)
    parts = {heading: _options("option", section) for heading, section in shared.items()}
    parts["index"] = blocks(_index(name, "rolecast", group) for name, group in groups.items())
    parts["commands"] = blocks(blocks(_command(each, commands, shared)) for each in commands)
    return parts


def _tree(lab: Lab, *path: str) -> Iterator[Help]:
    command = read_help(lab, *path)
    subcommands = command.sections.get("Commands", {})
    subcommands.pop("help", None)
    yield command
    for name in subcommands:
        yield from _tree(lab, *path, name)


def _command(command: Help, commands: list[Help], shared: dict[str, Section]) -> Iterator[str]:
    yield f"{'##' if command.name.count(' ') == 1 else '###'} `{command.name}`"
    yield prose(from_help(command.about))
    yield f"```text\n{command.usage}\n```"
    for heading, section in command.sections.items():
        if heading == "Commands":
            yield _index(heading, command.name, section)
        else:
            own = {term: section[term] for term in section if term not in shared.get(heading, {})}
            yield _options("Further options" if heading in SHARED else heading, own)
    for heading in SHARED:
        if heading in command.sections:
            yield f"The command also takes the options for {link(heading.lower())}."
    if command.notes:
        first = next(other for other in commands if other.notes == command.notes)
        if first is command:
            yield f"```text\n{command.notes}\n```"
        else:
            yield f"The notes under {link(f'`{first.name}`')} also cover this command."


def _index(heading: str, parent: str, section: Section) -> str:
    rows = ((link(f"`{parent} {name}`"), from_help(about)) for name, about in section.items())
    return table((heading, "purpose"), rows)


def _options(heading: str, section: Section) -> str:
    rows = ((f"`{term}`", from_help(meaning)) for term, meaning in section.items())
    return table((heading, "meaning"), rows)


def _one_line(meaning: str) -> str:
    meaning = re.sub(r"\s+Possible values:", ".", meaning)
    return " ".join(re.sub(r"\n +- (\S+):(.*)", r" `\1`:\2.", meaning).split())
