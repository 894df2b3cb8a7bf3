"""Lint check for policies that pass a customer's caller ID to a carrier unchecked."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from typing import Final

from workers.settings.policy_script import RoutingScript
from workers.settings.script_analysis import ScriptAnalysis

# A policy that uses none of these has no customers of its own, like an edge proxy or a load balancer.
_CUSTOMER_CHECKS: Final = frozenset({"authorize", "check_source_address", "check_trusted", "source_group"})


def caller_id_warnings(script: RoutingScript, analysis: ScriptAnalysis) -> Iterator[str]:
    """Yield a warning if a policy admits customers and reaches a gateway, but never screens the caller ID."""
    if script.screens_caller_id or _CUSTOMER_CHECKS.isdisjoint(script.referenced_identifiers):
        return
    if call := next(filter(_reaches_gateway, analysis.call_nodes), None):
        yield (
            f"a customer can forge the caller ID of the calls that leave at "
            f"{analysis.source_file_of_node(call).path}:{call.lineno}: call request.screen_caller_id() first"
        )


def _reaches_gateway(call: ast.Call) -> bool:
    """Return True for `relay_to()`, and for calls that put the dialled number before a host of the policy's choice."""
    match call:
        case ast.Call(func=ast.Attribute(attr="relay_to")):
            return True
        case ast.Call(func=ast.Attribute(attr="relay") | ast.Name(id="target_for"), args=[target, *_]):
            return isinstance(target, ast.JoinedStr | ast.BinOp) and "sip:" in ast.unparse(target)
    return False
