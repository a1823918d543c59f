"""Generates the manual pages and shell completions of the Debian package from the commands' help.

Usage: manuals.py DIRECTORY, with the package's modules and tests/support in PYTHONPATH.
"""

from __future__ import annotations

import argparse
import gzip
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import shtab

from checkpointd import __version__
from checkpointd.cli.main import COMMANDS, GROUPS, exit_codes
from tests.support.docs.command_line import arguments_of, commands, full_parser, subcommands, usage

FILES = """\
/etc/checkpointd.toml     options of the daemons, by role; an example is in /usr/share/doc/checkpointd/examples
/var/lib/checkpointd      keys, ownership records (guests/), disk journals (disks/), membership (cluster/)
/run/checkpointd          sockets of running daemons"""

# Shell functions that complete names. The names come from other hosts, so they are never evaluated, and those that
# would need quotes are omitted.
NAMES = r"""
_checkpointd_names() {
  timeout 5 checkpointd status --json 2>/dev/null | python3 -I -c '
import json, re, sys
status, (kind, prefix) = json.load(sys.stdin), sys.argv[1:]
names = [each["name"] for each in status[kind]]
names += [name for host in status["hosts"] for name in host["other_guests"] if kind == "guests"]
print(*(name for name in names if name.startswith(prefix) and re.fullmatch(r"[\w.:-]+", name)))
' "$1" "$2" 2>/dev/null
}
"""
FUNCTION = {
    "bash": '_checkpointd_KIND() { _checkpointd_names KIND "$1"; }\n',
    "zsh": '_checkpointd_KIND() { compadd -- $(_checkpointd_names KIND ""); }\n',
}
NAMED = {"guest": "guests", "host": "hosts", "standby": "hosts", "to": "hosts"}  # the kind of name, by argument


def page(name: str, text: str, parser: argparse.ArgumentParser) -> str:
    """Format the manual page of a command, including its subcommands."""
    heading = f'.TH {name.upper().replace(" ", "-")} 8 "" "checkpointd {__version__}" "System Administration"'
    lines = [heading, ".SH NAME", f"{escaped(name.replace(' ', '-'))} \\- {escaped(text)}", ".SH SYNOPSIS"]
    lines += [*as_written(usage(parser)), ".SH DESCRIPTION", *paragraphs(parser.description or "")]
    lines += [".SH OPTIONS", *items(arguments_of(parser))]
    for below, command in commands(parser):
        lines += [f".SS {escaped(below)}", *as_written(usage(command))]
        lines += [*paragraphs(command.description or ""), *items(arguments_of(command))]
    return "\n".join(lines)


def first_page(parser: argparse.ArgumentParser) -> str:
    """Format the page of `checkpointd` itself: its commands, exit codes and files."""
    text = "high availability for Xen guests by continuous checkpointing"
    lines = [page("checkpointd", text, parser).partition("\n.SS ")[0]]
    lines.append(".SH COMMANDS")
    for title, group in GROUPS.items():
        lines += [f".SS {title.capitalize()}", *items((f"checkpointd-{name}(8)", text) for name, text in group.items())]
    codes = {**{str(code): text for code, text in exit_codes().items()}, "128+n": "Ended by signal n."}
    lines += [".SH EXIT STATUS", *items(codes.items()), ".SH FILES", *as_written(FILES)]
    return "\n".join(lines)


def items(table: Iterable[tuple[str, str]]) -> Iterator[str]:
    for name, text in table:
        yield from (".TP", f"\\fB{escaped(name)}\\fR", escaped(text))


def paragraphs(text: str) -> Iterator[str]:
    """Format text with paragraphs. A paragraph with indented lines, such as a table, keeps its line breaks."""
    for paragraph in text.strip("\n").split("\n\n"):
        yield ".PP"
        yield from as_written(paragraph) if re.search(r"^ ", paragraph, re.MULTILINE) else [escaped(paragraph)]


def as_written(text: str) -> list[str]:
    return [".nf", escaped(text), ".fi"]


def escaped(text: str) -> str:
    """Escape troff's special characters."""
    text = (
        text.replace("\\", "\\e").replace("-", "\\-").replace("`", "\\(ga").replace("'", "\\(aq").replace("~", "\\(ti")
    )
    return re.sub(r"^\.", r"\\&.", text, flags=re.MULTILINE)


def main(root: Path) -> None:
    parser = full_parser()
    pages = {"checkpointd": first_page(parser)}
    for name, command in subcommands(parser).items():
        pages[f"checkpointd-{name}"] = page(f"checkpointd {name}", COMMANDS[name], command)
    for name, text in pages.items():
        write(root / f"usr/share/man/man8/{name}.8.gz", gzip.compress(f"{text}\n".encode(), mtime=0))
    write(root / "usr/share/bash-completion/completions/checkpointd", for_bash(completion_for("bash")))
    write(root / "usr/share/zsh/vendor-completions/_checkpointd", completion_for("zsh").encode())


def completion_for(shell: str) -> str:
    """Return the completion of commands, options, their fixed values, and the names of guests and hosts."""
    parser = full_parser()
    for action in (action for _, command in commands(parser) for action in command._actions):  # noqa: SLF001
        if kind := NAMED.get(action.dest):
            vars(action)["complete"] = {shell: f"_checkpointd_{kind}"}
        elif re.fullmatch(r"[a-z]+(\|[a-z]+)+", values := str(action.metavar)):  # options.choice()
            action.choices = values.split("|")
    functions = (FUNCTION[shell].replace("KIND", kind) for kind in sorted(set(NAMED.values())))
    return str(shtab.complete(parser, shell=shell, preamble="".join([NAMES, *functions])))


def for_bash(completion: str) -> bytes:
    """Make bash offer all choices, and fall back to files. Debian 12's shtab (1.5) offers only the first choice."""
    name = "current_action_choices"
    completion = completion.replace("complete -o filenames", "complete -o default -o filenames")
    completion = completion.replace(
        f'{name}_var="${{current_action}}_choices"', f'{name}_var="${{current_action}}_choices[@]"'
    )
    return completion.replace(f'{name}="${{!{name}_var}}"', f"{name}=$(printf '%s\\n' \"${{!{name}_var}}\")").encode()


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
