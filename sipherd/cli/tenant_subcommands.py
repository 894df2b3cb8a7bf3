"""The arguments of the subcommands for tenants."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sipherd.cli.quick_commands import format_result_lines
from sipherd.cli.script_output import JSON_ARGUMENT, print_json, reporting_change
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument
from sipherd.cli.table_arguments import TABLE_ARGUMENTS, read_table_file
from sipherd.cli.user_subcommands import (
    ASSIGNMENTS_ARGUMENT,
    NAME_ARGUMENT,
    PUBLIC_NUMBER_ARGUMENT,
    load_config_with_sql,
    send_if_running,
    send_quietly,
)

if TYPE_CHECKING:
    from workers.provisioning.tenant_commands import TenantAccount

TENANT_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, TENANT_SUBCOMMANDS)
_DOMAIN_ARGUMENT: Final = declare_argument("domain", help="the tenant's domain")


@register_subcommand("tenant list", JSON_ARGUMENT, CONFIG_ARGUMENT)
def list_all_tenants(as_json: bool, config: Path) -> None:
    """List the tenants with their main numbers and names. Suspended ones are marked."""
    from workers.provisioning.tenant_commands import list_tenants

    tenants = list_tenants(load_config_with_sql(config))
    if as_json:
        print_json([{"tenant": each["id"]} | {x: each[x] for x in ("name", "number", "suspended")} for each in tenants])
        return
    for each in tenants:
        words = each["id"], each["number"], each["name"], "suspended" if each["suspended"] else ""
        print(*format_result_lines("  ".join(filter(None, words))))


@register_subcommand("tenant show", _DOMAIN_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def show_tenant(domain: str, as_json: bool, config: Path) -> None:
    """Show a tenant's name, main number, state and settings."""
    with _opening_tenant(domain, False, config) as tenant:
        report = tenant.load().describe() | tenant.describe_settings()
    if as_json:
        print_json(report)
    else:
        print(*format_result_lines(report), sep="\n")


@register_subcommand(
    "tenant add",
    _DOMAIN_ARGUMENT,
    declare_argument("--name", help="the customer's name"),
    declare_argument("--number", help="the main number"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def add_tenant(domain: str, name: str | None, number: str | None, as_json: bool, config: Path) -> None:
    """Add a tenant, and serve its domain. Users that the domain has already belong to it."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.add(**{field: text for field, text in (("name", name), ("number", number)) if text is not None})


@register_subcommand("tenant remove", _DOMAIN_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def remove_tenant(domain: str, as_json: bool, config: Path) -> None:
    """Remove a tenant. Its domain stays served. Exit status 1 if it still has users."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.remove()


@register_subcommand(
    "tenant suspend",
    _DOMAIN_ARGUMENT,
    declare_argument("--end-calls", action="store_true", help="also end the users' calls, except emergency calls"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def suspend_tenant(domain: str, end_calls: bool, as_json: bool, config: Path) -> None:
    """Block the registrations and calls of all users of a tenant, except emergency calls."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.load().suspend(end_calls)


@register_subcommand("tenant resume", _DOMAIN_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def resume_tenant(domain: str, as_json: bool, config: Path) -> None:
    """End a tenant's suspension. A user who is suspended individually stays so."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.load().resume()


@register_subcommand("tenant set", _DOMAIN_ARGUMENT, ASSIGNMENTS_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def set_tenant_settings(domain: str, assignments: list[str], as_json: bool, config: Path) -> None:
    """Change the settings that a tenant's users inherit. Exit status 1 if a value is invalid."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.load().change_settings(assignments)


@register_subcommand("tenant set-name", _DOMAIN_ARGUMENT, NAME_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def set_tenant_name(domain: str, name: str, as_json: bool, config: Path) -> None:
    """Change a tenant's name."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.load().set_name(name)


@register_subcommand("tenant set-number", _DOMAIN_ARGUMENT, PUBLIC_NUMBER_ARGUMENT, JSON_ARGUMENT, CONFIG_ARGUMENT)
def set_main_number(domain: str, number: str, as_json: bool, config: Path) -> None:
    """Change the main number, which users without a public number present. Exit status 1 if another tenant has it."""
    with _opening_tenant(domain, as_json, config) as tenant:
        tenant.load().set_number(number)


@register_subcommand(
    "db import-tenants",
    *TABLE_ARGUMENTS,
    CONFIG_ARGUMENT,
)
def db_import_tenants(dry_run: bool, config: Path, **table: Any) -> None:
    """Add and change tenants from a CSV file or a workbook.

    The columns are domain, name, number, suspended and settings.NAME. If any row is invalid, nothing changes.
    """
    from workers.provisioning import commands
    from workers.provisioning.tenant_csv import TenantImport

    settings = load_config_with_sql(config)
    commands.import_csv(
        settings,
        send_if_running,
        read_table_file(**table),
        lambda file: TenantImport(file, settings),
        dry_run,
    )


@register_subcommand("db export-tenants", CONFIG_ARGUMENT)
def db_export_tenants(config: Path) -> None:
    """Write the tenants to standard output as CSV."""
    from workers.provisioning.tenant_commands import list_tenants
    from workers.provisioning.tenant_csv import export_tenants

    print(export_tenants(list_tenants(load_config_with_sql(config))), end="")


@contextmanager
def _opening_tenant(domain: str, as_json: bool, config: Path) -> Iterator[TenantAccount]:
    from workers.provisioning.tenant_commands import TenantAccount

    with reporting_change(as_json) as report:
        yield TenantAccount(load_config_with_sql(config), send_quietly, domain, report)
