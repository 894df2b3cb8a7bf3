"""Tells the commands that only read from those that change something, which need full access and are audited.

A command that is not listed here counts as a change.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

READ_ONLY_COMMANDS: Final = frozenset(
    """
    address_dump auth_cache auth_show b2b_list cluster_status clusterer_list clusterer_list_cap clusterer_list_shtags
    clusterer_list_topology db_get db_status dlg_find dlg_list dlg_list_ctx domain_dump dp_translate dr_number_routing
    dr_reload_status ds_list gateway_list get_statistics help history lb_list list_all_profiles list_statistics
    parked_list phone_list pike_list profile_get_size profile_get_values profile_list_dlgs ps reg_list rl_dump_pipe
    explain_state gateway_quality rl_get_pid rl_list rtpengine_calls rtpengine_show
    sr_get_status sr_list_identifiers sr_list_reports sr_list_status stir_cache
    streams_list subnet_dump subscriptions_list table_get table_list ul_dump ul_show_contact uptime version warnings
    which
    """.split()  # noqa: SIM905 - a list would take a line per name
)
# These commands only read unless they get this parameter.
_CHANGING_PARAMETER_BY_COMMAND: Final = {
    "dr_carrier_status": "status",
    "dr_gw_status": "status",
    "lb_status": "new_status",
    "log_level": "level",
    "trace": "mode",
}
# Free-form data, which may hold a PIN or a token.
_SECRET_PARAMETER_BY_COMMAND: Final = {
    "b2b_trigger_scenario": "context",
    "dlg_end_dlg": "extra_hdrs",
    "dlg_push_var": "dlg_val_value",
    "table_set": "value",
}


def is_change(command: str, arguments: Mapping[str, object]) -> bool:
    """Return True if a command may change something when it gets these converted arguments."""
    if parameter := _CHANGING_PARAMETER_BY_COMMAND.get(command):
        return bool(arguments.get(parameter))
    return command not in READ_ONLY_COMMANDS


def hide_secrets(command: str, arguments: Mapping[str, object]) -> dict[str, object]:
    """Return a command's arguments as they may be logged."""
    secret = _SECRET_PARAMETER_BY_COMMAND.get(command)
    return {name: "***" if name == secret else value for name, value in arguments.items()}
