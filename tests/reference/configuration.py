"""The reference of the configuration file, from the fields of the structs that serde reads."""

import re

from commands import read_help
from harness import Failure, Lab
from markup import from_help, sentence, table
from sources import code

FIELD = re.compile(r"((?:^ +(?:///|#\[).*\n)*)^ +(?:pub\(crate\) )?(\w+): ", re.MULTILINE)
PLURALS = {"seeds": "seed", "roles": "role", "labels": "label"}


def render(lab: Lab) -> dict[str, str]:
    flags = {}
    for section in read_help(lab, "node").sections.values():
        for term, meaning in section.items():
            flag, _, value = term.partition(" ")
            value = "N" if value == "<N>" else f'"{value.strip("<>")}"'
            flags[flag] = f"`{value}`: " + re.sub(r" \[env: .*?\]", "", meaning)
    node = []
    for key, comment in _keys(lab, "", "config_file.rs", "ConfigFile").items():
        flag = f"--{PLURALS.get(key, key)}"
        cells = _cells(key, comment or flags.get(flag, ""))
        node.append([*cells, f"`{flag}`" if flag in flags else "none"])
    program = _keys(lab, "[program.a]", "config_programs.rs", "ProgramKeys")
    check = _keys(lab, "[program.a.check]", "config_programs.rs", "CheckKeys")
    heads = ("key", "example", "meaning", "default")
    return {
        "node": table(("key", "value", "meaning", "default", "flag"), node),
        "program": table(heads, (_cells(*entry) for entry in program.items())),
        "check": table(heads, (_cells(*entry) for entry in check.items())),
    }


def _keys(lab: Lab, header: str, file: str, struct: str) -> dict[str, str]:
    """Return the keys of one TOML table with their comments, from the struct that describes it."""
    source = code(f"node/cli/src/settings/{file}")
    keys = {}
    for above, field in FIELD.findall(source.split(f"struct {struct} {{")[1].split("\n}")[0]):
        renamed = re.search(r'rename = "(.*?)"', above)
        key = renamed[1] if renamed else field.replace("_", "-")
        keys[key] = " ".join(re.findall(r"/// (.*)", above))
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
        raise Failure(f"the field of the key {key} needs a comment: /// `EXAMPLE`: Meaning.")
    return [f"`{key}`", parts[1], sentence(from_help(parts[2])), parts[3] or ""]
