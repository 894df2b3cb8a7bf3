"""Finds the servers that a policy names by their address, because toll fraud protection may not know them."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from workers.settings.sections import Config

_UNKNOWN_TEXT: Final = "\0"
_HOST: Final = r"(\[[0-9a-fA-F:.]+\]|[\w-]+(?:\.[\w-]+)+)(?:[:;]|$)"
_URI_PATTERN: Final = re.compile(rf"sips?:(?:[^@]*@)?{_HOST}")
_FUNCTIONS_WITH_DESTINATION: Final = ("relay", "Target", "change_uri", "change_host")
_ADDRESS_TABLE_MEMBERS: Final = ("check_source_address", "source_group")


def list_destination_hosts(tree: ast.Module) -> list[str]:
    """Return the fixed hosts that a policy puts into a Request-URI or a next hop."""
    constants: dict[str, object] = {
        target.id: statement.value.value
        for statement in tree.body
        if isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Constant)
        for target in statement.targets
        if isinstance(target, ast.Name)
    }
    texts = (
        prefix + _render(value, constants) for node in ast.walk(tree) for prefix, value in _list_destinations(node)
    )
    return sorted({match[1].lower() for text in texts if (match := _URI_PATTERN.match(text))})


def _list_destinations(node: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield each expression by which a node sets a destination, with the prefix that makes it a URI."""
    if isinstance(node, ast.Assign):
        if any(ast.unparse(target).endswith((".uri", "['destination']")) for target in node.targets):
            yield "", node.value
    elif (
        isinstance(node, ast.Call)
        and (name := ast.unparse(node.func).rpartition(".")[2]) in _FUNCTIONS_WITH_DESTINATION
    ):
        yield from (("sip:" * (name == "change_host"), argument) for argument in node.args)
        yield from (("sip:" * (each.arg == "host"), each.value) for each in node.keywords)


def _render(node: ast.expr, constants: dict[str, object]) -> str:
    """Return the text of an expression, with a placeholder for each part that is known only at run time."""
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        return _render(node.left, constants) + _render(node.right, constants)
    if isinstance(node, ast.JoinedStr):
        return "".join(_render(part, constants) for part in node.values)
    if isinstance(node, ast.FormattedValue):
        return _render(node.value, constants)
    value = node.value if isinstance(node, ast.Constant) else constants.get(getattr(node, "id", ""))
    return value if isinstance(value, str) else _UNKNOWN_TEXT


def unprotected_server_warnings(tree: ast.Module, config: Config) -> Iterator[str]:
    """Warn of destinations that are no gateways, unless the operator keeps such addresses in the database."""
    members = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    uses_tables = not members.isdisjoint(_ADDRESS_TABLE_MEMBERS) or any(each.table for each in config.gateways.values())
    if not config.auth.enabled or "save" not in members or uses_tables:
        return
    gateways = [gateway for gateways in config.gateways.values() for gateway in gateways.members.values()]
    known = {match[1].lower() for gateway in gateways if (match := _URI_PATTERN.match(gateway.uri))}
    known |= {domain.lower() for domain in config.node.domains}
    if hosts := [host for host in list_destination_hosts(tree) if host not in known]:
        yield f"the policy {describe_unprotected_servers(hosts)}"


def describe_unprotected_servers(hosts: list[str]) -> str:
    """Return the risk of destinations that are no gateways, as the rest of a sentence about a policy or script."""
    return (
        f"sends requests to {', '.join(hosts)}, which toll fraud protection does not know, so a user can reach a "
        "carrier there unbilled, for example by a registered Contact: list it in [gateways] or in the address table"
    )
