"""The arguments of the `sipherd user` subcommands, and their way to the running server."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from proxy.errors import SipherdError
from sipherd.cli.quick_commands import format_result_lines, warn_of_pending_nodes
from sipherd.cli.script_output import JSON_ARGUMENT, print_json, reporting_change
from sipherd.cli.subcommands import CONFIG_ARGUMENT, SIP_USER_ARGUMENT, Subcommand, add_subcommand, declare_argument
from workers.system.progress import hiding_progress

if TYPE_CHECKING:
    from workers.provisioning.user_commands import UserAccount
    from workers.settings.sections import Config

USER_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, USER_SUBCOMMANDS)
_NUMBER_ARGUMENT: Final = declare_argument("number", help="NUMBER in the user's domain, or NUMBER@DOMAIN")
_ADDRESS_ARGUMENT: Final = declare_argument("address", help="IP or IP/MASK, or with a tech prefix PREFIX@IP")
_CONTACT_ARGUMENT: Final = declare_argument("contact", help="a SIP URI, such as sip:192.0.2.7:5060")
ASSIGNMENTS_ARGUMENT: Final = declare_argument(
    "assignments", nargs="+", metavar="NAME=VALUE", help="a setting; NAME= removes the stored value"
)
NAME_ARGUMENT: Final = declare_argument("name", help="the name; '' removes it")
PUBLIC_NUMBER_ARGUMENT: Final = declare_argument("number", help="a public number; '' removes the choice")
_FORCE_ARGUMENT: Final = declare_argument(
    "--force",
    action="store_true",
    help="keep the notation, and accept a domain that is not served or another tenant's number",
)


@register_subcommand("user list", JSON_ARGUMENT, CONFIG_ARGUMENT)
def list_users(as_json: bool, config: Path) -> None:
    """List the users, one per line. Suspended ones are marked."""
    from workers.storage.subscribers import list_subscribers

    url = first_sql_url(load_config_with_sql(config))
    suspended = set(list_subscribers(url, only_suspended=True))
    if as_json:
        print_json([{"user": user, "suspended": user in suspended} for user in list_subscribers(url)])
        return
    for user in list_subscribers(url):
        print(*format_result_lines(user), *(["suspended"] if user in suspended else []), sep="  ")


@register_subcommand("user show", SIP_USER_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def show_user(user: str, as_json: bool, config: Path) -> None:
    """Show a user's state, numbers, phones, calls and settings. Any of the numbers, in any notation, finds the user."""
    with _opening_account(user, False, config) as account:
        report = account.load(by_number=True).describe() | account.describe_settings()
    if as_json:
        print_json(report)
    else:
        print(*format_result_lines(report), sep="\n")


@register_subcommand(
    "user add",
    SIP_USER_ARGUMENT,
    declare_argument("--pbx", action="store_true", help="make it a PBX account, which is called by its numbers"),
    declare_argument("--no-password", action="store_true", help="for a ring group, or a trunk with a source address"),
    declare_argument("--name", help="the display name"),
    declare_argument("--number", help="the public number"),
    _FORCE_ARGUMENT,
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def add_user(
    user: str,
    pbx: bool,
    no_password: bool,
    name: str | None,
    number: str | None,
    force: bool,
    as_json: bool,
    config: Path,
) -> None:
    """Add a user. The password is prompted for, or read from stdin. Exit status 1 if the user has another one."""
    with _opening_account(user, as_json, config) as account:
        fields = {field: text for field, text in (("display_name", name), ("number", number)) if text is not None}
        account.add(None if no_password else read_password(), pbx, force, **fields)


@register_subcommand(
    "user remove",
    SIP_USER_ARGUMENT,
    declare_argument("--erase", action="store_true", help="also erase the history and the logged values, even later"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def remove_user(user: str, erase: bool, as_json: bool, config: Path) -> None:
    """Remove a user, with the user's numbers and registrations. Current calls continue."""
    with _opening_account(user, as_json, config) as account:
        account.remove(erase)


@register_subcommand(
    "user suspend",
    SIP_USER_ARGUMENT,
    declare_argument("--end-calls", action="store_true", help="also end the user's calls, except emergency calls"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def suspend_user(user: str, end_calls: bool, as_json: bool, config: Path) -> None:
    """Block a user's registrations and calls, except emergency calls."""
    with _opening_account(user, as_json, config) as account:
        account.load().suspend(end_calls)


@register_subcommand("user resume", SIP_USER_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def resume_user(user: str, as_json: bool, config: Path) -> None:
    """End a user's suspension, so that the user can register and call again."""
    with _opening_account(user, as_json, config) as account:
        account.load().resume()


@register_subcommand(
    "user set",
    SIP_USER_ARGUMENT,
    ASSIGNMENTS_ARGUMENT,
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def set_settings(user: str, assignments: list[str], as_json: bool, config: Path) -> None:
    """Change settings that the policy declares. Exit status 1 if a value is invalid; nothing is changed then."""
    with _opening_account(user, as_json, config) as account:
        account.load().change_settings(assignments)


@register_subcommand("user set-name", SIP_USER_ARGUMENT, NAME_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def set_name(user: str, name: str, as_json: bool, config: Path) -> None:
    """Change a user's display name."""
    with _opening_account(user, as_json, config) as account:
        account.load().set_name(name)


@register_subcommand(
    "user set-number", SIP_USER_ARGUMENT, PUBLIC_NUMBER_ARGUMENT, _FORCE_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT
)
def set_number(user: str, number: str, force: bool, as_json: bool, config: Path) -> None:
    """Choose the public number that a user presents, and add it if it is new. The user keeps the other numbers."""
    with _opening_account(user, as_json, config) as account:
        account.load().set_number(number, force)


@register_subcommand("user check", CONFIG_ARGUMENT)
def check_settings(config: Path) -> None:
    """List the stored settings that the policy's file rejects, and so would ignore. Exit status 1 if there are any."""
    from proxy.features.auth.user_settings import merge_settings
    from workers.provisioning.settings_text import require_settings_schema
    from workers.provisioning.tenant_commands import list_tenants
    from workers.provisioning.user_export import read_all_users
    from workers.storage.aliases import address_in_row
    from workers.storage.directory_rows import settings_text

    settings = load_config_with_sql(config)
    schema = require_settings_schema(settings)

    tenants = {each["id"]: merge_settings("", each["settings"]) or "" for each in list_tenants(settings)}
    lines = [f"{domain}: {problem}" for domain, text in tenants.items() for problem in schema.load(text).problems]
    valid_texts = {x: merge_settings("", schema.load(text).valid_values) or "" for x, text in tenants.items()}

    @cache  # most users have the same few settings
    def list_problems(text: str, inherited: str) -> list[str]:
        return [*map(str, schema.load(text, inherited).problems)]

    def check_page(page: Mapping[str, Sequence[Any]]) -> None:
        for name, domain, value in zip(page["username"], page["domain"], page["settings"], strict=True):
            user = address_in_row({"username": name, "domain": domain})
            problems = list_problems(settings_text(value), valid_texts.get(user[1], ""))
            user_lines.extend(f"{'@'.join(user)}: {problem}" for problem in problems)

    user_lines: list[str] = []
    read_all_users(first_sql_url(settings), check_page)
    lines += sorted(user_lines)
    if lines:
        print(*format_result_lines(lines), sep="\n")
        raise SystemExit(1)
    print("All stored settings are valid.")


@register_subcommand("user set-password", SIP_USER_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def set_password(user: str, as_json: bool, config: Path) -> None:
    """Change an existing user's password, and remove the registrations. It is prompted for, or read from stdin."""
    with _opening_account(user, as_json, config) as account:
        account.load().set_password(read_password())


@register_subcommand(
    "user add-number", SIP_USER_ARGUMENT, _NUMBER_ARGUMENT, _FORCE_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT
)
def add_number(user: str, number: str, force: bool, as_json: bool, config: Path) -> None:
    """Give a user an alias: a further number, or a block such as '+49305552*'. Exit status 1 if another user has it."""
    with _opening_account(user, as_json, config) as account:
        account.load().add_number(number, force)


@register_subcommand("user remove-number", SIP_USER_ARGUMENT, _NUMBER_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def remove_number(user: str, number: str, as_json: bool, config: Path) -> None:
    """Take a further number from a user."""
    with _opening_account(user, as_json, config) as account:
        account.load().remove_number(number)


@register_subcommand("user add-address", SIP_USER_ARGUMENT, _ADDRESS_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def add_address(user: str, address: str, as_json: bool, config: Path) -> None:
    """Add a source address that authenticates a user without a password. Exit status 1 if another user has it."""
    with _opening_account(user, as_json, config) as account:
        account.load().add_address(address)


@register_subcommand("user remove-address", SIP_USER_ARGUMENT, _ADDRESS_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def remove_address(user: str, address: str, as_json: bool, config: Path) -> None:
    """Take a source address from a user. Current calls continue."""
    with _opening_account(user, as_json, config) as account:
        account.load().remove_address(address)


@register_subcommand("user add-contact", SIP_USER_ARGUMENT, _CONTACT_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def add_contact(user: str, contact: str, as_json: bool, config: Path) -> None:
    """Send a user's calls to a PBX that does not register. Each further contact is a spare."""
    with _opening_account(user, as_json, config) as account:
        account.load().add_contact(contact)


@register_subcommand("user remove-contact", SIP_USER_ARGUMENT, _CONTACT_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def remove_contact(user: str, contact: str, as_json: bool, config: Path) -> None:
    """Take a fixed contact from a user. Current calls continue."""
    with _opening_account(user, as_json, config) as account:
        account.load().remove_contact(contact)


@contextmanager
def _opening_account(user: str, as_json: bool, config: Path) -> Iterator[UserAccount]:
    from workers.provisioning.user_commands import UserAccount

    with reporting_change(as_json) as report:
        yield UserAccount(load_config_with_sql(config), send_quietly, user, report)


def load_database_config(config: Path) -> Config:
    """Load the configuration with those secrets that its databases need."""
    from workers.settings.file import load_config
    from workers.settings.secret_values import NeededSecrets

    return load_config(config, NeededSecrets.DATABASES)


def load_config_with_sql(config: Path) -> Config:
    """Load the configuration, or the last applied one if it is invalid. Raise SipherdError without an SQL database."""
    from sipherd.cluster_admin.usable_config import load_usable_config
    from workers.settings.secret_values import NeededSecrets

    settings = load_usable_config(config, NeededSecrets.DATABASES).config
    _require_sql_database(settings)
    return settings


def _require_sql_database(config: Config) -> None:
    if not config.storage.sql_urls:
        raise SipherdError("Users and domains need an SQL database in [storage] urls.")


def first_sql_url(config: Config) -> str:
    """Return the URL of the first SQL database that is up, from which users and other provisioned data are read."""
    from workers.storage.setup import find_readable_database_url

    _require_sql_database(config)
    return find_readable_database_url(config.storage.sql_urls)


def send_if_running(config: Config, method: str, params: dict[str, Any]) -> dict[str, Any] | None:
    """Send a command like `send_quietly`, and warn if a provisioning change has not reached every node."""
    from workers.runtime.peer_commands import APPLY_PROVISIONING_METHOD

    response = send_quietly(config, method, params)
    if method == APPLY_PROVISIONING_METHOD and response is not None:
        warn_of_pending_nodes(response)
    return response


def send_quietly(config: Config, method: str, params: dict[str, Any]) -> dict[str, Any] | None:
    """Send a command to the server, and return the JSON-RPC response; None if it is not running."""
    from workers.control.client import ServerNotRunning, send_command

    with suppress(ServerNotRunning):
        return send_command(config.node.runtime_dir, method, params)
    return None


def read_password() -> str:
    """Read a password from the first line of stdin, or prompt twice on a terminal."""
    try:
        with hiding_progress():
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
