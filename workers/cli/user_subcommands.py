"""The arguments of the `sipherd user` subcommands, and their way to the running server."""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError
from workers.cli.quick_commands import format_result_lines, warn_of_pending_nodes
from workers.cli.subcommands import CONFIG_ARGUMENT, SIP_USER_ARGUMENT, Subcommand, add_subcommand, declare_argument

if TYPE_CHECKING:
    from workers.provisioning.user_commands import UserAccount
    from workers.settings.sections import Config

USER_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, USER_SUBCOMMANDS)
_NUMBER_ARGUMENT: Final = declare_argument("number", help="NUMBER in the user's domain, or NUMBER@DOMAIN")


@register_subcommand(
    "user show", SIP_USER_ARGUMENT, declare_argument("--json", action="store_true", help="print JSON"), CONFIG_ARGUMENT
)
def show_user(user: str, json: bool, config: Path) -> None:
    """Show a user's state, numbers, phones and calls. Any of the numbers finds the user too."""
    report = _open_account(user, config, by_number=True).describe()
    if json:
        import orjson

        from workers.system.terminal_json import terminal_safe_json

        print(terminal_safe_json(orjson.dumps(report, option=orjson.OPT_INDENT_2)).decode())
    else:
        print(*format_result_lines(report), sep="\n")


@register_subcommand(
    "user suspend",
    SIP_USER_ARGUMENT,
    declare_argument("--end-calls", action="store_true", help="also end the user's calls, except emergency calls"),
    CONFIG_ARGUMENT,
)
def suspend_user(user: str, end_calls: bool, config: Path) -> None:
    """Block a user's registrations and calls, except emergency calls."""
    print(_open_account(user, config).suspend(end_calls))


@register_subcommand("user resume", SIP_USER_ARGUMENT, CONFIG_ARGUMENT)
def resume_user(user: str, config: Path) -> None:
    """Let a suspended user register and call again."""
    print(_open_account(user, config).resume())


@register_subcommand("user set-password", SIP_USER_ARGUMENT, CONFIG_ARGUMENT)
def set_password(user: str, config: Path) -> None:
    """Change an existing user's password. It is prompted for, or read from stdin."""
    print(_open_account(user, config).set_password(read_password()))


@register_subcommand("user add-number", SIP_USER_ARGUMENT, _NUMBER_ARGUMENT, CONFIG_ARGUMENT)
def add_number(user: str, number: str, config: Path) -> None:
    """Give a user a further number (an alias). Exit status 1 if another user has it."""
    print(_open_account(user, config).add_number(number))


@register_subcommand("user remove-number", SIP_USER_ARGUMENT, _NUMBER_ARGUMENT, CONFIG_ARGUMENT)
def remove_number(user: str, number: str, config: Path) -> None:
    """Take a further number from a user."""
    print(_open_account(user, config).remove_number(number))


def _open_account(user: str, config: Path, by_number: bool = False) -> UserAccount:
    from workers.provisioning.user_commands import UserAccount

    return UserAccount(load_config_with_sql(config), send_if_running, user, by_number)


def load_database_config(config: Path) -> Config:
    """Load the configuration with those secrets that its databases need."""
    from workers.settings.file import load_config
    from workers.settings.secret_values import NeededSecrets

    return load_config(config, NeededSecrets.DATABASES)


def load_config_with_sql(config: Path) -> Config:
    """Load the configuration, and raise SipherdError if it has no SQL database."""
    settings = load_database_config(config)
    first_sql_url(settings)
    return settings


def first_sql_url(config: Config) -> str:
    """Return the URL of the first SQL database, which holds users and other provisioned data."""
    if not config.storage.sql_urls:
        raise SipherdError("Users and domains need an SQL database in [storage] urls.")
    return config.storage.sql_urls[0]


def send_if_running(config: Config, method: str, params: dict[str, Any]) -> dict[str, Any] | None:
    """Send a command to the server, and return the JSON-RPC response; None if it is not running."""
    from workers.control.client import ServerNotRunning, send_command
    from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD

    with suppress(ServerNotRunning):
        response = send_command(config.node.runtime_dir, method, params)
        if method == APPLY_PROVISIONING_METHOD:
            warn_of_pending_nodes(response)
        return response
    return None


def read_password() -> str:
    """Read a password from the first line of stdin, or prompt twice on a terminal."""
    try:
        password = _prompt_password_twice() if sys.stdin.isatty() else sys.stdin.readline().rstrip("\r\n")
        password.encode()
    except EOFError:
        raise SipherdError("no password was given") from None
    except UnicodeError:
        raise SipherdError("the password is not valid UTF-8, which phones use for the digest") from None
    return password


def _prompt_password_twice() -> str:
    from getpass import getpass

    while True:
        password = getpass()
        if password and getpass("Repeat password: ") == password:
            return password
        print("The passwords were empty or did not match.", file=sys.stderr)
