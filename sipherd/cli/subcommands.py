"""How a subcommand of `sipherd` is declared, and the arguments that many share."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from sipherd.cli.quick_commands import DEFAULT_CONFIG_PATH

CommandFunctionT = TypeVar("CommandFunctionT", bound=Callable[..., int | None])


class SubcommandArgument(NamedTuple):
    """Positional and keyword arguments for one `ArgumentParser.add_argument` call."""

    names: tuple[str, ...]
    argparse_options: dict[str, Any]


class Subcommand(NamedTuple):
    """One subcommand of the `sipherd` command line, such as `db import`, with its arguments and the
    function that runs it.
    """

    name: str
    handler: Callable[..., int | None]
    arguments: tuple[SubcommandArgument, ...]
    usage_of_unparsed_args: str  # usage text for free-form arguments, which may look like options


def add_subcommand(
    commands: list[Subcommand], name: str, *arguments: SubcommandArgument, extra_usage_text: str = ""
) -> Callable[[CommandFunctionT], CommandFunctionT]:
    """Return a decorator that appends a function to `commands`, as the subcommand `name` of `sipherd`.

    The function's docstring becomes the help text. `extra_usage_text` is the usage text for
    arguments that argparse does not parse.
    """

    def register(handler: CommandFunctionT) -> CommandFunctionT:
        commands.append(Subcommand(name, handler, arguments, extra_usage_text))
        return handler

    return register


def declare_argument(*names: str, **options: Any) -> SubcommandArgument:
    """Declare a subcommand argument, with the signature of `add_argument`."""
    return SubcommandArgument(names, options)


CONFIG_ARGUMENT: Final = declare_argument(
    *("-c", "--config"),
    type=Path,
    metavar="FILE",
    default=DEFAULT_CONFIG_PATH,
    help="configuration file (default: %(default)s)",
)
SIP_USER_ARGUMENT: Final = declare_argument("user", help="USER@DOMAIN, or USER in the first domain")
