"""Generator for the sipherd(1) man page, from the command-line definitions."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator

from sipherd.cli.command_line import COMMANDS
from sipherd.cli.quick_commands import DEFAULT_CONFIG_FILES
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, SubcommandArgument

HEAD = r""".\" Generated from the source by docgen. Do not edit.
.TH SIPHERD 1 "" sipherd "User Commands"
.nh
.ad l
.SH NAME
sipherd \- SIP registrar and stateful proxy
.SH SYNOPSIS
.B sipherd
.I COMMAND
.RI [ ARGUMENT ...]
.br
.B sipherd
.RI [ COMMAND ]
.B \-\-help
.br
.B sipherd \-\-version
.SH DESCRIPTION
sipherd is a SIP registrar and proxy for telephone providers.
It reads its settings from a TOML file, and routes requests with a policy written in Python.
.SH COMMANDS"""
TAIL = """\
.SH FILES
.TP
.I /etc/sipherd/sipherd.toml
The configuration.
.TP
.I /usr/share/sipherd/sipherd.toml
A sample configuration that describes every setting.
.TP
.I /opt/sipherd/share/doc/sipherd/
The manual as Markdown files, with its example policies. Begin with README.md."""


def render_man_page() -> str:
    """Render docs/sipherd.1."""
    lines = [HEAD]
    for command in COMMANDS:
        lines += _command(command)
    local, system = DEFAULT_CONFIG_FILES
    about = f"The configuration file. The default is {local} if it exists, otherwise {system}."
    lines += [".SH OPTIONS", ".TP", _label(CONFIG_ARGUMENT), _escape(about), TAIL]
    return "\n".join(lines) + "\n"


def _command(command: Subcommand) -> Iterator[str]:
    """Yield the roff lines of a subcommand and its own arguments."""
    usage = ["sipherd", command.name, *map(_usage, command.arguments), command.usage_of_unparsed_args]
    yield f'.SS "{_escape(" ".join(usage))}"'
    paragraphs = (inspect.getdoc(command.handler) or "").split("\n\n")
    yield "\n.PP\n".join(map(_escape, paragraphs))
    for argument in command.arguments:
        if argument is not CONFIG_ARGUMENT:
            options = argument.argparse_options
            yield from (".TP", _label(argument), _escape(options["help"] % options))


def _value_name(argument: SubcommandArgument) -> str:
    """Return the placeholder for an argument's value, or "" for a flag."""
    names, options = argument
    if options.get("action") == "store_true":
        return ""
    return str(options.get("metavar", names[-1].lstrip("-").upper()))


def _usage(argument: SubcommandArgument) -> str:
    """Return an argument as it appears in a usage line."""
    name, value = argument.names[0], _value_name(argument)
    if name.startswith("-"):
        return f"[{name} {value}]" if value else f"[{name}]"
    return f"[{value}]" if argument.argparse_options.get("nargs") == "?" else value


def _label(argument: SubcommandArgument) -> str:
    """Return an argument's option names in bold and its value in italics."""
    names = ", ".join(name for name in argument.names if name.startswith("-"))
    parts = (("B", names), ("I", _value_name(argument)))
    return " ".join(rf"\f{font}{_escape(text)}\fR" for font, text in parts if text)


def _escape(text: str) -> str:
    """Convert text to one line of roff, with code spans in bold."""
    line = " ".join(text.split()).replace("\\", r"\e").replace("-", r"\-").replace('"', r"\(dq")
    line = re.sub(r"`(.*?)`", r"\\fB\1\\fR", line)
    return rf"\&{line}" if line.startswith((".", "'")) else line
