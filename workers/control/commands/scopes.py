"""Says on which nodes of a cluster each changing command must run, so that any node can receive it."""

from __future__ import annotations

from enum import Enum
from typing import Final


class Scope(Enum):
    """The nodes on which a changing command runs."""

    THIS_NODE = "this node"  # it concerns this node's processes, connections, databases or cluster links
    EVERY_NODE = "every node"  # each node has its own copy of the state
    ACTIVE_NODE = "active node"  # it acts on calls, so a standby forwards it
    REPLICATED = "replicated"  # it writes to a replicated table, and waits until the peers have the change


_COMMANDS_BY_SCOPE: Final = {
    Scope.THIS_NODE: """
        audit_note db_set dlg_db_sync dlg_restore_db log_level reset_statistics streams_close trace trace_start
        trace_stop ul_flush ul_sync
    """,
    Scope.EVERY_NODE: """
        address_reload auth_drop domain_reload dp_reload dr_carrier_status dr_gw_status dr_reload ds_reload ds_set_state
        lb_reload lb_resize lb_status pike_rm reg_disable reg_enable reg_force_register reg_reload rl_reset_pipe
        rl_set_pid rtpengine_enable rtpengine_reload stir_cache_clear
    """,
    Scope.ACTIVE_NODE: """
        b2b_bridge b2b_terminate_call b2b_trigger_scenario cluster_hand_over dlg_end_dlg dlg_push_var dlg_set_profile
        dlg_unset_profile profile_end_dlgs recording_pause recording_resume rtp_relay_update rtpengine_move
    """,
    Scope.REPLICATED: "table_remove table_set ul_add ul_rm ul_rm_contact",
}
# The other commands of `ClusterCommands` are not listed; they concern this node.
SCOPE_BY_COMMAND: Final = {name: scope for scope, names in _COMMANDS_BY_SCOPE.items() for name in names.split()}
# These remove something that only some nodes may have, so "not found" on a peer is no failure.
REMOVING_COMMANDS: Final = frozenset({"auth_drop", "pike_rm", "rl_reset_pipe", "stir_cache_clear"})
