"""`sipherd cluster apply`: takes this node's configuration, policy and certificates to all nodes.

A run holds every node's lock from its first step to its last. This node stores the new version first, so after an
interruption the other nodes are merely behind, and a second run brings them up to date.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from proxy.errors import ConfigError, SipherdError
from sipherd.cluster_admin.agent import NodeAgent
from sipherd.cluster_admin.differences import DifferenceWriter
from sipherd.cluster_admin.file_sets import (
    is_ignored,
    list_certificate_files,
    name_file,
    read_ignore_patterns,
    require_shared_config,
)
from sipherd.cluster_admin.messages import NodeDescription, Request, Response, Step
from sipherd.cluster_admin.node_files import Change
from sipherd.cluster_admin.plan import ApplyOptions, Planner, SharingRules
from sipherd.cluster_admin.ssh_agent import SshAgent
from sipherd.cluster_admin.switchover import ServiceMover, call_server
from sipherd.cluster_admin.usable_config import load_stored_config
from sipherd.cluster_admin.versions import (
    Contents,
    FileSet,
    Version,
    compute_digest,
    create_version,
    list_changed,
    list_digests,
)
from sipherd.cluster_setup.host_files import NODE_ID_FILE
from workers.runtime.command_report import Report
from workers.runtime.readiness_problems import ProblemKind
from workers.settings.cluster import parse_cluster_url
from workers.settings.file import load_config
from workers.settings.secret_values import NeededSecrets
from workers.settings.sections import Config
from workers.system.login_names import find_operator_name

_REJOIN_TIMEOUT_S: Final = 60.0  # for a restarted node to be ready to take over


class Agent(Protocol):
    """Runs steps on one node."""

    def run_step(self, request: Request) -> Response:
        """Run a step, and return a failure as `errors`."""


@dataclass
class Node:
    """A node, its state before the run, and what the run has done to it."""

    number: int
    agent: Agent
    state: NodeDescription = field(default_factory=NodeDescription)
    change: Change = field(default_factory=lambda: Change(before={}, after={}, log=[]))
    action: Step | None = None  # "reload" or "restart"; None if its server has these files already
    may_have_installed: bool = False
    may_have_loaded: bool = False
    may_be_stopped: bool = False  # its last restart has failed

    @property
    def changed_files(self) -> list[str]:
        """The names of the files that the run writes or removes."""
        return list_changed(self.change.before, self.change.after)

    def describe_work(self, is_complete: bool) -> dict[str, Any]:
        """Return the node's entry for `--json`: all planned work, or else what a failed run has left of it."""
        has_loaded = (is_complete or self.may_have_loaded) and (self.state.is_running or self.action == "restart")
        return {
            "node": self.number,
            "files": self.changed_files if is_complete or self.may_have_installed else [],
            "action": self.action if has_loaded else None,
        }

    @property
    def has_version(self) -> bool:
        """True if the node had the new version and its files before the run."""
        return not self.changed_files and [x.id for x in self.state.log[-1:]] == [self.change.log[-1].id]


class StepFailed(SipherdError):
    """A node has failed a step."""

    def __init__(self, node: Node, response: Response) -> None:
        self.reasons = "\n".join(f"node {node.number}: {error.removesuffix('.')}." for error in response.errors)
        super().__init__("\n".join(filter(None, [self.reasons, response.advice])))
        self.response = response


class ApplyRun:
    """One run. The first of `nodes` is this one, and `mover` returns an object that moves the service."""

    def __init__(
        self, options: ApplyOptions, nodes: list[Node], mover: Callable[[], ServiceMover], report: Report
    ) -> None:
        self._result = report.fields
        self._result |= {"version": None, "nodes": [], "skipped": []}
        self._options = options
        self._nodes = nodes
        self._own = nodes[0]
        self._mover = mover
        self._say = report.say
        self._warn = report.warn
        self._operator = find_operator_name()
        self._contents: Contents = {}
        self._ignore_patterns: list[str] = []

    def run(self, rules: SharingRules) -> None:
        """Put this node's files, or an earlier version, into effect everywhere. Raise SipherdError on failure."""
        try:
            self._lock_nodes()
            self._plan(rules)
            self._show_differences()
            if not self._options.certificates:  # a server loads those by itself, and a reload would load all edits
                self._check_nodes()
        except SipherdError as error:
            raise SipherdError(f"{str(error).removesuffix('.')}.\nNothing has changed") from None
        if self._options.dry_run:
            self._record_success()
            self._say("All checks have passed. Nothing has changed.")
            return
        try:
            self._install(self._own)
            # Among the standbys, this node is last, because it is the hardest to restore.
            for node in sorted(self._nodes, key=lambda node: (node.state.is_active, node is self._own)):
                self._update(node)
            self._finish_nodes()
        except SipherdError as error:
            cause = f"{str(error).removesuffix('.')}."
            raise SipherdError(f"{cause}\n{self._restore(cause)}") from None
        finally:
            self._result["nodes"] = [node.describe_work(is_complete=False) for node in self._nodes]
            self._result["changed"] = any(node.may_have_installed or node.may_have_loaded for node in self._nodes)
        self._record_success()
        self._report_version()

    def _record_success(self) -> None:
        for node in self._nodes:
            if not node.state.is_running and node.action != "restart":
                self._warn(f"the server of node {node.number} is not running")
        self._result["version"] = self._own.change.log[-1].number
        self._result["nodes"] = [node.describe_work(is_complete=True) for node in self._nodes]
        self._result["changed"] = any(node.action or not node.has_version for node in self._nodes)

    def _step(self, node: Node, step: Step, **fields: Any) -> Response:
        response = node.agent.run_step(Request(step=step, operator=self._operator, origin=self._own.number, **fields))
        if response.errors:
            if response.is_denied and node is self._own:
                response.advice = "Run this command as root"
            raise StepFailed(node, response)
        if response.summary:
            self._say(f"Node {node.number}: {response.summary}.")
        for warning in response.warnings:
            self._warn(f"node {node.number}: {warning}")
        return response

    # -- the contents of files ---------------------------------------------------------------------

    def read(self, digest: str) -> bytes:
        """Return the content that has a digest, from any node."""
        return self._fetch({digest})[digest]

    def add(self, content: bytes) -> str:
        """Store a merged content, and return its digest."""
        self._contents[compute_digest(content)] = content
        return compute_digest(content)

    def _fetch(self, digests: set[str]) -> Contents:
        for node in self._nodes:
            if wanted := sorted((digests - self._contents.keys()).intersection(node.state.stored_digests)):
                self._contents |= self._step(node, "fetch", names=wanted).contents
        if missing := digests - self._contents.keys():
            raise SipherdError(f"no node has the stored file {min(missing)}: its version directory is damaged")
        return {digest: self._contents[digest] for digest in digests}

    def _fetch_for(self, node: Node, file_sets: Iterable[FileSet]) -> Contents:
        """Return the contents that a node lacks."""
        return self._fetch(list_digests(file_sets).difference(node.state.stored_digests))

    # -- before any change -------------------------------------------------------------------------

    def _lock_nodes(self) -> None:
        for node in sorted(self._nodes, key=lambda node: node.number):  # one order, so that two runs cannot deadlock
            try:
                self._step(node, "lock")
            except StepFailed as error:
                if not (error.response.is_unreachable and self._options.skip_unreachable):
                    raise
                self._say(f"Skipping {error.reasons}")
                self._nodes.remove(node)
                self._result["skipped"].append(node.number)

    def _describe_nodes(self, names: set[str]) -> None:
        """Read on every node the named files, and all that any node has, or had in a version."""
        external: set[str] = set()
        asked: dict[int, tuple[set[str], set[str]]] = {}
        while node := next((each for each in self._nodes if asked.get(each.number) != (names, external)), None):
            node.state = self._step(node, "describe", names=sorted(names), external_names=sorted(external)).description
            names = names.union(node.state.files, *(version.files for version in node.state.log))
            external = external.union(node.state.external_names)
            asked[node.number] = (names, external)

    def _require_own_identities(self) -> None:
        """Raise SipherdError if a node has another one's ID, as after a copy of the directory. Warn of a copied key."""
        key_holders: dict[str, int] = {}
        for node in self._nodes:
            if node.state.node_id not in (0, node.number):
                raise SipherdError(f"{_describe_wrong_id(node.number, node.state.node_id)}, or correct --peer")
            digest = node.state.own_key_digest
            if digest and key_holders.setdefault(digest, node.number) != node.number:
                self._warn(  # no refusal, because peer_keys may list one key for several nodes
                    f"nodes {key_holders[digest]} and {node.number} have the same [cluster] key_file, although "
                    "shared_key is off. If one has overwritten the other, restore that before its next restart"
                )

    def _plan(self, rules: SharingRules) -> None:
        def new_version(log: list[Version], files: FileSet) -> Version:
            return create_version(log, files, self._own.number, self._operator, time.time())

        self._describe_nodes(set(rules.certificate_names))
        self._require_own_identities()
        if not self._own.state.shared and self._options.needs_valid_config:
            raise SipherdError("this node's configuration has become invalid: run `sipherd check`")
        planner = Planner(self._options, rules, {node.number: node.state for node in self._nodes}, self, new_version)
        changes = planner.plan(bool(self._result["skipped"]))
        for node in self._nodes:
            node.change = changes[node.number]
            # Fetch now what the node will need, because the node that has it may fail later.
            self._fetch_for(node, (version.files for version in node.change.log))
        self._ignore_patterns = planner.ignore_patterns
        for warning in planner.warnings:
            self._warn(warning)

    def _show_differences(self) -> None:
        writer = DifferenceWriter(self.read, self._options.config.name, self._options.show_policy)
        numbers_by_difference: dict[tuple[str, ...], list[str]] = {}
        for node in self._nodes:
            if lines := tuple(writer.describe(node.change.before, node.change.after)):
                numbers_by_difference.setdefault(lines, []).append(str(node.number))
        for lines, numbers in numbers_by_difference.items():
            self._say("\n".join([f"On node {' and '.join(numbers)}:", *(f"  {line}" for line in lines)]))
        if self._options.certificates:
            return
        last = self._own.state.log[-1:]
        if not numbers_by_difference and last and not self._own.has_version:
            lines = tuple(writer.describe(last[0].files, self._own.change.after))
            self._say("\n".join([f"Since version {last[0].number}:", *(f"  {line}" for line in lines)]))
        for node in self._nodes:
            others = set(node.state.shared) - node.change.before.keys() - node.change.after.keys()
            if names := sorted(name for name in others if not is_ignored(name, self._ignore_patterns)):
                self._warn(f"node {node.number} keeps what is not in this version: {', '.join(names)}")

    def _check_nodes(self) -> None:
        for node in self._nodes:
            if node.has_version and (node.state.is_up_to_date or not node.state.is_running):
                continue
            change = node.change.model_copy(update={"log": []})
            response = self._step(node, "check", change=change, contents=self._fetch_for(node, [change.after]))
            node.action = "restart" if response.restart_settings else "reload"
            reason = f"node {node.number} needs a restart for {', '.join(response.restart_settings)}"
            if response.restart_settings and not self._options.restart:
                raise SipherdError(f"{reason}: add --restart, which restarts one node after the other")
            if response.restart_settings and not response.can_restart:
                raise SipherdError(f"{reason}, but its server is not systemd's unit sipherd")
        for node in self._nodes:
            if node.action == "restart" and node.state.is_active and (mover := self._find_mover()):
                mover.require_successor(node.number)

    def _find_mover(self) -> ServiceMover | None:
        """Return what moves the virtual IP; None if there is none. Raise SipherdError if this node's server is down."""
        if not self._own.state.is_running:
            raise SipherdError(
                "a restart of the active node needs a switchover: start this node's server first, "
                "with `systemctl start sipherd`"
            )
        mover = self._mover()
        return mover if mover.has_virtual_ip else None

    # -- changing ----------------------------------------------------------------------------------

    def _install(self, node: Node) -> None:
        if not node.has_version:
            contents = self._fetch_for(node, (version.files for version in node.change.log))
            node.may_have_installed = True
            try:
                self._step(node, "install", change=node.change, contents=contents)
            except StepFailed as error:
                node.may_have_installed = not error.response.is_rejected
                raise

    def _update(self, node: Node) -> None:
        if node.action == "restart":
            self._vacate(node)
        if node is not self._own:
            self._install(node)
        if node.action is None:
            return
        node.may_have_loaded = True
        # The server reports changed settings and a changed policy, but not certificates and other files.
        changed = list_changed(self._find_running_files(node) or node.change.before, node.change.after)
        names = [name for name in changed if name != self._options.config.name and not name.endswith(".py")]
        try:
            self._load(node, node.action, names=names)
        except StepFailed as error:
            node.may_have_loaded = not error.response.is_rejected
            raise

    def _load(self, node: Node, action: Step, **fields: Any) -> None:
        """Reload or restart a node's server."""
        node.may_be_stopped = action == "restart"
        self._step(node, action, **fields)
        node.may_be_stopped = False

    def _vacate(self, node: Node) -> None:
        """Move the service off a node that is about to restart."""
        if node.may_be_stopped:  # it has left the service before, and the switchover may need its server
            return
        if not any(each.state.is_active for each in self._nodes) or not self._own.state.is_running:
            return
        if stopped := next((each for each in self._nodes if each.may_be_stopped), None):
            raise SipherdError(
                f"node {node.number} still runs the new settings, but has its former files: "
                f"it is not restarted while node {stopped.number} is stopped"
            )
        if (mover := self._find_mover()) and (moved := mover.vacate(node.number, _REJOIN_TIMEOUT_S)):
            self._say(moved)

    def _finish_nodes(self) -> None:
        for node in reversed(self._nodes):
            if node.may_have_installed or node.state.is_unfinished:
                try:
                    self._step(node, "finish")
                except StepFailed as error:
                    self._warn(error.reasons.removesuffix("."))

    def _report_version(self) -> None:
        version = self._own.change.log[-1]
        name = f"version {version.number}" + (f" (as version {version.restores})" if version.restores else "")
        self._report_renumbering()
        numbers = " and ".join(str(node.number) for node in self._nodes)
        nodes, verb = (f"Nodes {numbers}", "have") if len(self._nodes) > 1 else (f"Node {numbers}", "has")
        if not self._result["skipped"]:
            nodes = "All nodes"
        if self._result["changed"]:
            self._say(f"{nodes} {verb} {name}.")
        else:
            self._say(f"{nodes} already {verb} {name}. Nothing has changed.")
        for number in self._result["skipped"]:
            self._say(f"Node {number} keeps its files. When it is back, run `sipherd cluster apply` here.")

    def _report_renumbering(self) -> None:
        numbers = {version.id: version.number for version in self._own.change.log}
        for node in self._nodes:
            for version in node.state.log:
                if (number := numbers.get(version.id, version.number)) != version.number:
                    self._say(f"Version {version.number} of node {node.number} is now version {number}.")

    # -- after a failure ---------------------------------------------------------------------------

    def _restore(self, cause: str) -> str:
        """Return all changed nodes to their former state, and say how far that has worked. `cause` is the failure."""
        lines = []
        is_restored, has_failed_to_start = True, any(node.may_be_stopped for node in self._nodes)
        # The node that has failed comes first, because it must serve again before another one leaves the service.
        for node in sorted(self._nodes, key=lambda node: (node.state.is_active, node is self._own), reverse=True):
            try:
                self._restore_files(node)
                if node.may_have_loaded and node.action and (node.state.is_running or node.action == "restart"):
                    lines.append(self._restore_server(node, node.action))
            except SipherdError as error:
                line = f"{str(error).removesuffix('.')}."
                lines.append(f"Restoring node {node.number} has failed for the same reason." if line == cause else line)
                is_restored = False
        if stopped := [node for node in self._nodes if node.may_be_stopped]:
            return "\n".join([*lines, *map(_describe_stopped_node, stopped), "Then run the command again"])
        if is_restored and has_failed_to_start and (notes := [*filter(None, map(self._set_edit_aside, self._nodes))]):
            return "\n".join([*lines, *notes, "Correct the cause, copy the edit back, and run the command again"])
        if not is_restored:
            lines.append("Not every node is restored")
        elif lines:
            lines.append("All nodes have their files as they were")
        else:
            lines.append("Nothing has changed")
        return "\n".join(lines) + ". Correct the cause, and run the command again"

    def _set_edit_aside(self, node: Node) -> str:
        """Replace a node's unapplied edit, with which it might not start after a reboot. Return a line about that."""
        previous = self._find_running_files(node)
        if previous is None or previous == node.change.before:
            return ""
        edited = ", ".join(list_changed(previous, node.change.before))
        back = Change(before=node.change.before, after=previous, log=node.state.log)
        back.foreign_links, back.is_unfinished = node.state.foreign_links, node.state.is_unfinished
        try:
            response = self._step(node, "install", change=back, contents=self._fetch_for(node, [previous]))
        except SipherdError as error:
            return f"Node {node.number} still has its edit of {edited}, and may not start with it: {error}"
        return " ".join([f"Node {node.number} has its edit of {edited} set aside.", *response.warnings])

    def _restore_files(self, node: Node) -> None:
        if node.may_have_installed:
            back = Change(
                before=node.change.after,
                after=node.change.before,
                log=node.state.log,
                foreign_links=node.state.foreign_links,
                is_unfinished=node.state.is_unfinished,
            )
            self._step(node, "install", change=back)
            node.may_have_installed = False

    def _restore_server(self, node: Node, action: Step) -> str:
        """Have a node's server load its former files, without unapplied edits. Return a line on what it runs."""
        previous = self._find_running_files(node)
        if previous is None and not node.changed_files:
            raise SipherdError(f"node {node.number} runs the new files, because it has no previous version")
        if action == "restart":
            self._vacate(node)
        if previous is None or previous == node.change.before:
            self._load(node, action)
            return f"Node {node.number} runs the files that it had before."
        lent = Change(before=node.change.before, after=previous, log=[])
        self._load(node, action, change=lent, contents=self._fetch_for(node, [previous]))
        edited = ", ".join(list_changed(previous, node.change.before))
        return f"Node {node.number} runs the previous version, without its edit of {edited}."

    def _find_running_files(self, node: Node) -> FileSet | None:
        """Return the files that a node's server is known to have loaded, or else its last version; None without one."""
        if node.state.is_up_to_date:
            return node.change.before
        log = node.state.log or node.change.log[:-1]
        if not log:
            return None
        untouched = node.state.files.keys() - node.change.before.keys()
        return {
            name: entry
            for name, entry in log[-1].files.items()
            if name not in untouched and not is_ignored(name, self._ignore_patterns)
        }


def apply_to_cluster(options: ApplyOptions, report: Report) -> None:
    """Run the command on the nodes of this cluster."""
    if options.undo + options.merge + options.certificates + (options.to_version is not None) > 1:
        raise SipherdError("--undo, --to-version, --merge and --certificates exclude each other")
    config = _load_own_config(options)
    if options.certificates and not list_certificate_files(config):
        raise SipherdError("--certificates needs [tls] certificate or [control] certificate")
    _require_running_id(config)
    hosts, replicating = _find_peers(config, dict(options.peers))
    ignored_kinds = {ProblemKind.DIFFERENCE, *options.ignore}
    with ExitStack() as sessions:
        nodes = [Node(config.node.id, sessions.enter_context(closing(NodeAgent(config.path))))]
        for number, host in sorted(hosts.items()):
            agent = SshAgent(options.ssh, host, config.path, options.sudo, number in replicating)
            nodes.append(Node(number, sessions.enter_context(closing(agent))))
        run = ApplyRun(options, nodes, lambda: ServiceMover(config.node.runtime_dir, ignored_kinds), report)
        try:
            run.run(_read_sharing_rules(config))
        except KeyboardInterrupt:
            report.say("Interrupted. Run the same command again to finish.")
            raise


def _load_own_config(options: ApplyOptions) -> Config:
    """Return this node's configuration. If it is invalid, a stored one serves the commands that do not install it."""
    try:
        config = load_config(options.config, NeededSecrets.NONE)
    except ConfigError as error:
        if options.needs_valid_config or (stored := load_stored_config(options.config, NeededSecrets.NONE)) is None:
            raise ConfigError([*error.errors, "Nothing has changed."]) from None
        return stored.config
    require_shared_config(config)
    return config


def _read_sharing_rules(config: Config) -> SharingRules:
    key_name = name_file(config, config.cluster.key_file) if config.cluster.key_file else ""
    return SharingRules(read_ignore_patterns(config.path.parent), key_name, list_certificate_files(config))


def _describe_stopped_node(node: Node) -> str:
    return (
        f"The server of node {node.number} is probably stopped, and cannot take over. "
        "Correct the cause, and run `systemctl start sipherd` there."
    )


def _describe_wrong_id(number: int, found: int) -> str:
    return (
        f"the files of node {number} give it the ID {found}. If they are a copy of another node's directory, "
        f"write {number} into its {NODE_ID_FILE} again, and leave that file out of such copies. "
        "Otherwise correct its [node] id"
    )


def _require_running_id(config: Config) -> None:
    """Raise SipherdError if this node's files have another ID than its server, because it would log in to itself."""
    clusters = []
    with suppress(SipherdError):
        clusters = call_server(config.node.runtime_dir, "cluster_status").get("Clusters", [])
    if clusters and (running_id := clusters[0]["node_id"]) != config.node.id:
        raise SipherdError(f"{_describe_wrong_id(running_id, config.node.id)}.\nNothing has changed")


def _find_peers(config: Config, given_hosts: dict[int, str]) -> tuple[dict[int, str], set[int]]:
    """Return the host of each other node, and the nodes that are up according to the cluster link.

    The nodes of `further` clusters are other sites, with their own addresses and so their own configuration.
    """
    hosts = {number: url.host for number, url in config.cluster.peers.items()}
    replicating = set()
    with suppress(SipherdError):
        clusters = call_server(config.node.runtime_dir, "clusterer_list")["Clusters"]
        for peer in (peer for each in clusters if each["cluster_id"] == config.cluster.id for peer in each["Nodes"]):
            if config.cluster.from_database:
                hosts[peer["node_id"]] = parse_cluster_url(peer["url"]).host
            if peer["link_state"] == "Up":
                replicating.add(peer["node_id"])
    hosts |= given_hosts
    hosts.pop(config.node.id, None)
    if not hosts:
        raise SipherdError("no other node is known: use `sipherd reload`, or name the others with --peer ID=HOST")
    return hosts, replicating
