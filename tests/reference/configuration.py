"""The reference of the configuration file, from the match arms of its parser."""

import re

from commands import read_help
from harness import Failure, Lab
from markup import from_help, sentence, table
from sources import code

ARM = re.compile(r'((?:^ +// .*\n)*)^( +)"([\w-]+)" (?:=>|\||if )', re.MULTILINE)
PLURALS = {"seeds": "seed", "roles": "role", "labels": "label"}


def render(lab: Lab) -> dict[str, str]:
    flags = {}
    for section in read_help(lab, "node").sections.values():
        for term, meaning in section.items():
            flag, _, value = term.partition(" ")
            value = "N" if value == "<N>" else f'"{value.strip("<>")}"'
            flags[flag] = f"`{value}`: " + re.sub(r" \[env: .*?\]", "", meaning)
    node = []
    for key, comment in _keys(lab, "", "config_file.rs", "set", "parse").items():
        flag = f"--{PLURALS.get(key, key)}"
        cells = _cells(key, comment or flags.get(flag, ""))
        node.append([*cells, f"`{flag}`" if flag in flags else "none"])
    program = _keys(lab, "[program.a]", "config_programs.rs", "set", "programs")
    check = _keys(lab, "[program.a.check]", "config_programs.rs", "test_of", "check")
    heads = ("key", "example", "meaning", "default")
    return {
        "node": table(("key", "value", "meaning", "default", "flag"), node),
        "program": table(heads, (_cells(*entry) for entry in program.items())),
        "check": table(heads, (_cells(*entry) for entry in check.items())),
    }


def _keys(lab: Lab, header: str, file: str, *functions: str) -> dict[str, str]:
    """Return the keys of one TOML table with their comments, from the functions that parse it."""
    source = code(f"node/cli/src/settings/{file}")
    keys = {}
    for function in functions:
        body = source.split(f"fn {function}(")[1].split("fn ")[0]
        arms = ARM.findall(body)
        for comment, indent, key in arms:
            # The arms that match a key's value are indented further.
            if indent == arms[0][1]:
                keys[key] = " ".join(re.findall(r"// (.*)", comment))
    # The command lists its keys when it meets an unknown one.
    config = lab.write("unknown.toml", f"{header}\nzzzzzzzzzzzz = 1\n")
    error = lab.run(lab.rolecast, "node", "--check", "--config", config, code=2).stderr
    listed = error.partition("the keys are ")[2].strip().split(", ")
    if different := keys.keys() ^ listed:
        raise Failure(f"{file} and the command's list of keys disagree about {sorted(different)}")
    return dict(sorted(keys.items()))


def _cells(key: str, description: str) -> list[str]:
    parts = re.fullmatch(r"(`.*?`): (.*?)(?: \[default: (.*)\])?", description)
    if not parts:
        raise Failure(f"the match arm of the key {key} needs a comment: // `EXAMPLE`: Meaning.")
    return [f"`{key}`", parts[1], sentence(from_help(parts[2])), parts[3] or ""]
