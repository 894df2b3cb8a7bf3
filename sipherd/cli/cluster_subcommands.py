"""The arguments of the subcommands that show and change a running cluster."""

from __future__ import annotations

from argparse import ArgumentTypeError
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from sipherd.cli.quick_commands import format_result_lines
from sipherd.cli.script_output import JSON_ARGUMENT, ChangeReport, print_json, reporting_change
from sipherd.cli.subcommands import CONFIG_ARGUMENT, Subcommand, add_subcommand, declare_argument
from workers.runtime.readiness_problems import ProblemKind
from workers.settings.toml_file import runtime_dir

if TYPE_CHECKING:
    from sipherd.cluster_admin.switchover import Outcome

CLUSTER_SUBCOMMANDS: Final[list[Subcommand]] = []
register_subcommand = partial(add_subcommand, CLUSTER_SUBCOMMANDS)

_EXIT_NOT_READY: Final = 2  # as for `sipherd health`: it serves, but something is wrong
_IGNORE_ARGUMENT: Final = declare_argument(
    "--ignore",
    action="append",
    default=[],
    choices=[kind.value for kind in ProblemKind],
    metavar="KIND",
    help="switch over despite readiness problems of this kind, which `cluster status` shows",
)


def _parse_peer(text: str) -> tuple[int, str]:
    number, _, host = text.partition("=")
    if not number.isdecimal() or not host or host.startswith("-"):
        raise ArgumentTypeError("write ID=HOST, such as 2=192.0.2.11")
    return int(number), host


@register_subcommand("cluster status", JSON_ARGUMENT, CONFIG_ARGUMENT)
def cluster_status(as_json: bool, config: Path) -> int:
    """Show each node's role, and whether a failover would succeed. Exit status 2 if there is any problem."""
    from sipherd.cluster_admin.status import describe_status, read_status

    status = read_status(runtime_dir(config))
    if as_json:
        print_json(status)
    else:
        print(*format_result_lines(status["nodes"]), *describe_status(status), sep="\n")
    return 0 if status["ready"] else _EXIT_NOT_READY


@register_subcommand(
    "cluster apply",
    declare_argument("--dry-run", action="store_true", help="only show the difference, and check it on every node"),
    declare_argument("--show-policy", action="store_true", help="show changed lines of Python, with any secrets"),
    declare_argument("--merge", action="store_true", help="keep the changes that other nodes have, too"),
    declare_argument("--force", action="store_true", help="overwrite what the command has refused to overwrite"),
    declare_argument("--undo", action="store_true", help="go back one version"),
    declare_argument("--to-version", type=int, metavar="NUMBER", help="return to this one of `cluster versions`"),
    declare_argument("--certificates", action="store_true", help="copy only certificates and keys; reload nothing"),
    declare_argument("--restart", action="store_true", help="restart node by node, if a setting needs that"),
    _IGNORE_ARGUMENT,
    declare_argument("--skip-unreachable", action="store_true", help="go on without the nodes that are down"),
    declare_argument(
        "--peer",
        dest="peers",
        type=_parse_peer,
        action="append",
        default=[],
        metavar="ID=HOST",
        help="the ssh host of a node, if [cluster] peers has another one or none",
    ),
    declare_argument("--ssh", default="ssh", metavar="COMMAND", help='ssh with its options, such as "ssh -l admin"'),
    declare_argument("--sudo", action="store_true", help="run sipherd with sudo on the other nodes"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_apply(as_json: bool, **arguments: Any) -> None:
    """Take this node's configuration, policy and certificates to all nodes, through ssh.

    It refuses to overwrite a change on another node. Every node checks the files first. The standby reloads before the
    active node, and all are restored if one fails.
    """
    from sipherd.cluster_admin.apply import apply_to_cluster
    from sipherd.cluster_admin.plan import ApplyOptions

    with reporting_change(as_json) as report:
        apply_to_cluster(ApplyOptions(**arguments), report)


@register_subcommand(
    "cluster versions",
    declare_argument("--init", action="store_true", help="store the present files, if this node has no version yet"),
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_versions(init: bool, as_json: bool, config: Path) -> None:
    """List the versions that this node has installed, and the files that have changed here since."""
    from sipherd.cluster_admin.history import list_versions, store_first_version

    if init:
        store_first_version(config)
    listing = list_versions(config)
    if as_json:
        print_json(listing)
        return
    print(*format_result_lines(listing["versions"]), sep="\n")
    if listing["edited"]:
        print(f"Changed here since the last version: {', '.join(listing['edited'])}.")


@register_subcommand(
    "cluster switchover",
    declare_argument(
        "--to", type=int, metavar="NODE", help="the ID of the node that is to serve; it may do so already"
    ),
    declare_argument("--tag", default="", metavar="NAME", help="move only the virtual IP of this sharing tag"),
    _IGNORE_ARGUMENT,
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_switchover(to: int | None, tag: str, ignore: list[str], as_json: bool, config: Path) -> None:
    """Move the service to the other node, and wait until that serves. Exit status 1 if it is not ready."""
    from sipherd.cluster_admin.switchover import ServiceMover

    with reporting_change(as_json) as report:
        mover = ServiceMover(runtime_dir(config), ignore)
        _report_outcome(report, mover.switch_over(to, tag), mover.holder)


@register_subcommand(
    "cluster maintenance",
    declare_argument("state", choices=("on", "off"), help="on or off"),
    _IGNORE_ARGUMENT,
    JSON_ARGUMENT,
    CONFIG_ARGUMENT,
)
def cluster_maintenance(state: str, ignore: list[str], as_json: bool, config: Path) -> None:
    """Keep this node out of service, also across reboots, or end that. Exit status 1 if the other node is not ready."""
    from sipherd.cluster_admin.switchover import ServiceMover

    with reporting_change(as_json) as report:
        mover = ServiceMover(runtime_dir(config), ignore)
        _report_outcome(report, mover.begin_maintenance() if state == "on" else mover.end_maintenance(), mover.holder)


def _report_outcome(report: ChangeReport, outcome: Outcome, active_node: int) -> None:
    report.fields |= {"changed": outcome.has_changed, "active_node": active_node}
    report.say(outcome.text)
    for warning in outcome.warnings:
        report.warn(warning)


@register_subcommand("cluster agent", CONFIG_ARGUMENT)
def cluster_agent(config: Path) -> None:
    """Carry out another node's `cluster apply`, which starts this through ssh."""
    from sipherd.cluster_admin.agent import serve_agent

    serve_agent(config)
