"""The arguments of the subcommands that change a running cluster."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

from workers.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument
from workers.settings.toml_file import runtime_dir

CLUSTER_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, CLUSTER_SUBCOMMANDS)


@register_subcommand(
    "cluster apply",
    declare_argument("--dry-run", action="store_true", help="only show the difference, and check it on every node"),
    declare_argument("--undo", action="store_true", help="return to the version before the last apply"),
    declare_argument("--restart", action="store_true", help="restart node by node, if a setting needs that"),
    declare_argument("--skip-unreachable", action="store_true", help="go on without the nodes that ssh cannot reach"),
    declare_argument(
        "--force", action="store_true", help="go on although this node has missed a change, or has a new key"
    ),
    declare_argument("--ssh", default="ssh", metavar="COMMAND", help='ssh with its options, such as "ssh -l anna"'),
    declare_argument("--sudo", action="store_true", help="run sipherd with sudo on the other nodes"),
    CONFIG_ARGUMENT,
)
def cluster_apply(**arguments: Any) -> None:
    """Take this node's configuration, policy and certificates to all nodes, through ssh.

    Every node checks them first. The standby reloads before the active node, and all are restored if one fails.
    """
    from workers.cluster_admin.apply import ApplyOptions, apply_to_cluster

    apply_to_cluster(ApplyOptions(**arguments), partial(print, flush=True))


@register_subcommand("cluster switchover", CONFIG_ARGUMENT)
def cluster_switchover(config: Path) -> None:
    """Move the service to the other node, and wait until that serves. Exit status 1 if it is not ready."""
    from workers.cluster_admin.switchover import ServiceMover

    print(ServiceMover(runtime_dir(config)).switch_over())


@register_subcommand(
    "cluster maintenance", declare_argument("state", choices=("on", "off"), help="on or off"), CONFIG_ARGUMENT
)
def cluster_maintenance(state: str, config: Path) -> None:
    """Keep this node out of service, also across reboots, or end that. Exit status 1 if the other node is not ready."""
    from workers.cluster_admin.switchover import ServiceMover

    mover = ServiceMover(runtime_dir(config))
    print(*(mover.begin_maintenance() if state == "on" else mover.end_maintenance()), sep="\n")


@register_subcommand("cluster agent", CONFIG_ARGUMENT)
def cluster_agent(config: Path) -> None:
    """Carry out another node's `cluster apply`, which starts this through ssh."""
    from workers.cluster_admin.agent import serve_agent

    serve_agent(config)
