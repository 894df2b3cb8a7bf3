"""Decides which version `sipherd cluster apply` installs, and refuses one that would lose a change.

A peer's change is the difference between its files and the last version that it has in common with this node.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Protocol

from proxy.errors import SipherdError
from sipherd.cluster_admin.accidents import find_reverted_version, list_exposed_files
from sipherd.cluster_admin.differences import DifferenceWriter
from sipherd.cluster_admin.file_sets import IGNORE_FILE, is_ignored, parse_ignore_patterns
from sipherd.cluster_admin.merging import list_lost_changes, merge_files, merge_lines
from sipherd.cluster_admin.messages import NodeDescription
from sipherd.cluster_admin.node_files import Change
from sipherd.cluster_admin.versions import MAX_VERSIONS, FileSet, Version, find_last_number, join_branches, list_changed
from workers.settings.text_files import decode_text_file


@dataclass(frozen=True)
class ApplyOptions:
    """The arguments of the command."""

    config: Path
    undo: bool = False
    to_version: int | None = None
    merge: bool = False
    certificates: bool = False
    force: bool = False
    dry_run: bool = False
    show_policy: bool = False
    restart: bool = False
    ignore: Iterable[str] = ()
    skip_unreachable: bool = False
    peers: Iterable[tuple[int, str]] = ()
    ssh: str = "ssh"
    sudo: bool = False

    @property
    def is_return(self) -> bool:
        """True if the command goes back to a stored version."""
        return self.undo or self.to_version is not None

    @property
    def needs_valid_config(self) -> bool:
        """True if the command installs this node's present configuration."""
        return not (self.is_return or self.certificates)


@dataclass(frozen=True)
class SharingRules:
    """The settings of this node that select the shared files."""

    ignore_patterns: Iterable[str] = ()
    key_name: str = ""  # that of the cluster's key
    certificate_names: Iterable[str] = ()


class ContentSource(Protocol):
    """The contents of all nodes' files and versions."""

    def read(self, digest: str) -> bytes:
        """Return the content that has a digest."""

    def add(self, content: bytes) -> str:
        """Store a new content, and return its digest."""


class Planner:
    """Plans one run. The first of `nodes` is this one; `new_version` creates a version that follows a log."""

    def __init__(
        self,
        options: ApplyOptions,
        rules: SharingRules,
        nodes: dict[int, NodeDescription],
        contents: ContentSource,
        new_version: Callable[[list[Version], FileSet], Version],
    ) -> None:
        self.warnings: list[str] = []
        self.ignore_patterns = list(rules.ignore_patterns)
        self._options = options
        self._rules = rules
        self._nodes = nodes
        self._contents = contents
        self._new_version = new_version
        self._own_id, self._own = next(iter(nodes.items()))
        # The peer with the newest version comes first, because that version may supersede those of the others.
        self._peers = dict(sorted(list(nodes.items())[1:], key=lambda item: -find_last_number(item[1].log)))
        self._writer = DifferenceWriter(contents.read, options.config.name, options.show_policy)
        # A version removes the files that an earlier one had, but none that still exists here without being shared.
        versioned = {name for node in nodes.values() for version in node.log for name in version.files}
        unshared = self._own.files.keys() - (self._own.shared or self._own.files)
        self._removable = {name for name in versioned - unshared if not os.path.isabs(name)}

    def plan(self, has_skipped_nodes: bool) -> dict[int, Change]:
        """Return the change for each node. Raise SipherdError with all reasons for rejecting the command."""
        if self._options.merge:
            self._merge_ignore_patterns()
        own_files = self._read_shared_files(self._own)
        if self._options.certificates:
            log, objections = self._plan_renewal()
        elif self._options.is_return:
            log, objections = self._plan_return(own_files, has_skipped_nodes)
        else:
            log, objections = self._plan_update(own_files)
        changes = {number: self._build_change(node, log[-MAX_VERSIONS:]) for number, node in self._nodes.items()}
        for number, change in changes.items():
            objections += self._find_hazards(number, change)
            if names := list_exposed_files(change.before, change.after):
                self.warnings.append(f"all users of node {number} get access to {', '.join(names)}")
        objections += self._compare_external_files(self._options.needs_valid_config and not self._options.force)
        if objections and not self._options.force:
            raise SipherdError("\n".join(objections))
        return changes

    def _select_shared(self, files: FileSet) -> FileSet:
        return {name: entry for name, entry in files.items() if not is_ignored(name, self.ignore_patterns)}

    def _read_shared_files(self, node: NodeDescription) -> FileSet:
        names = set(node.shared or node.files)  # an invalid configuration selects none
        return self._select_shared({name: entry for name, entry in node.files.items() if name in names})

    def _read_last_files(self, node: NodeDescription) -> FileSet:
        return self._select_shared(node.log[-1].files) if node.log else {}

    def _read_present_files(self, node: NodeDescription, base: FileSet, new: FileSet) -> FileSet:
        """Return a node's files as far as installing `new` concerns them.

        A file that only this node has stays where it is. Outside the configuration's directory nothing is removed, and
        a missing file is no change, because `cluster join` does not copy there.
        """
        files = {name: entry for name, entry in base.items() if os.path.isabs(name)}
        for name, entry in self._select_shared(node.files).items():
            if name in new or name in self._removable:
                files[name] = entry
        return files

    # -- this node's files become the new version --------------------------------------------------

    def _plan_update(self, own_files: FileSet) -> tuple[list[Version], list[str]]:
        objections = []
        files = own_files
        if self._options.merge:
            files = self._merge_peers(own_files)
        else:
            for number, peer in self._peers.items():
                objections += self._object_to_lost_changes(number, peer, files)
        for number in self._nodes if self._options.merge else [self._own_id]:
            objections += self._object_to_reversals(number)
        objections += self._object_to_exposed_secrets(files)
        log, has_diverged = self._join_logs()
        if not log and (other := next((x for x in self._peers.values() if self._read_shared_files(x) != files), None)):
            log = [self._new_version([], self._read_present_files(other, {}, files))]  # for `--undo`
        if has_diverged or not log or self._select_shared(log[-1].files) != files:
            version = self._new_version(log, files)
            version.merged_files = list_changed(own_files, files)
            log = [*log, version.model_copy(update={"previous": ""}) if has_diverged else version]
        return log, objections

    def _join_logs(self) -> tuple[list[Version], bool]:
        """Return the versions of all nodes, and whether two nodes have each installed one that the other lacks."""
        log = self._own.log
        has_diverged = False
        for peer in self._peers.values():
            if not peer.log or _contains(log, peer.log[-1]):
                continue
            if not log or _contains(peer.log, log[-1]):
                log = peer.log
                continue
            common_count = max((at + 1 for at, version in enumerate(peer.log) if _contains(log, version)), default=0)
            if not common_count and _has_same_contents(peer.log[-1].files, log[-1].files):
                continue  # each node has stored its own first version
            has_diverged = True
            log = join_branches(log, peer.log[common_count:])
        return log, has_diverged

    def _find_base(self, log: list[Version], peer: NodeDescription) -> tuple[FileSet, Version | None]:
        """Return the peer's files as they were in the last common version, and that version.

        Without a common version, they are those of the peer's files whose content one of our versions has too.
        """
        if common := next((version for version in reversed(peer.log) if _contains(log, version)), None):
            return self._select_shared(common.files), common
        versions = [*(version.files for version in log), self._own.files]
        known = {(name, entry.digest, entry.target) for files in versions for name, entry in files.items()}
        theirs = self._read_last_files(peer) or self._select_shared(peer.files)
        return {name: entry for name, entry in theirs.items() if (name, entry.digest, entry.target) in known}, None

    def _object_to_lost_changes(self, number: int, peer: NodeDescription, new: FileSet) -> list[str]:
        base, common = self._find_base(self._own.log, peer)
        last = self._read_last_files(peer)
        theirs = self._read_present_files(peer, base | last, new)
        lost = list_lost_changes(base, theirs, new)
        missed = self._list_files_since(peer.log, common)
        for files in missed:  # the peer may have taken back a change that this node still has
            lost += list_lost_changes(files, theirs, new)
        if not lost:
            return []
        if common is None and peer.log and any(_has_same_contents(peer.log[-1].files, x.files) for x in self._own.log):
            common = peer.log[-1]  # each node has stored its own first version, as after an upgrade from 1.2
        if common is None:
            reason = f"node {number} has other files, and no version in common with this node. This would change there:"
            return [
                reason,
                *self._describe(theirs, new, lost),
                f"To keep the files of node {number}, run the command there. To overwrite them, add --force.",
                "If that machine is new, set it up with `sipherd cluster join`.",
            ]
        if common is peer.log[-1]:
            reason = f"node {number} has an edit since version {common.number}, which this would overwrite:"
        else:
            author = f"{peer.log[-1].operator} has applied version {peer.log[-1].number} on node {peer.log[-1].node}"
            reason = f"this node has missed a change, which this would revert on node {number}; {author}:"
        advice = "To keep that change together with this node's, add --merge. To overwrite it, add --force."
        lines = next(filter(None, (self._describe(files, theirs, lost) for files in (base, *missed))))
        return [reason, *lines, advice]

    def _object_to_reversals(self, number: int) -> Iterable[str]:
        """Yield an objection for each edit on a node that takes back another node's or administrator's version."""
        node = self._nodes[number]
        if not node.log:
            return
        operator = self._new_version([], {}).operator

        def is_own(version: Version) -> bool:
            return version.node == number and (node is not self._own or version.operator == operator)

        last = self._read_last_files(node)
        files = self._read_shared_files(node)
        missed = [x.log[-1].files for x in self._nodes.values() if x.log and not _contains(node.log, x.log[-1])]
        for name in list_changed(last, files):
            if name not in files and (name in node.files or os.path.isabs(name)):
                continue  # it is no longer shared, but stays
            if any(each.get(name) == files.get(name) for each in missed):
                continue  # another node has applied the same
            version = find_reverted_version(node.log, name, files.get(name), is_own, self._merge_contents)
            if version and not self._is_reverted_everywhere(version, name, files):
                yield (
                    f"{name} on node {number} would take back version {version.number}, "
                    f"which {version.operator} has applied on node {version.node}:"
                )
                yield from self._describe(last, files, [name])
                yield "If that is an accident, as after `git stash`, put the change back into the file."
                yield "To take it back, use --undo or --to-version, or add --force."

    def _is_reverted_everywhere(self, version: Version, name: str, files: FileSet) -> bool:
        """Return True if all nodes have installed a version, and now have the same edit, as after a deployment."""
        return bool(self._peers) and all(
            _contains(node.log, version) and node.files.get(name) == files.get(name) for node in self._nodes.values()
        )

    def _object_to_exposed_secrets(self, new: FileSet) -> Iterable[str]:
        """Yield an objection for each file with secrets that no node's last version has opened to all users."""
        last_files = [self._read_last_files(node) for node in self._nodes.values() if node.log]
        secret_names = {self._options.config.name, self._rules.key_name, *self._own.secret_names}
        for name in list_exposed_files(last_files[0], new) if last_files else ():
            if any(name in files and name not in list_exposed_files(files, new) for files in last_files):
                continue
            if name in secret_names or (new[name].digest and b"PRIVATE KEY" in self._contents.read(new[name].digest)):
                old = last_files[0][name]
                yield (
                    f"{name} may have secrets, and its mode {new[name].mode:04o} would open it to all users. Restore "
                    f"its mode {old.mode:04o} and its owner {old.owner}:{old.group}, or add --force."
                )

    def _list_files_since(self, log: list[Version], start: Version | None) -> list[FileSet]:
        """Return the files of each version after `start`; without a start, those of the last one."""
        position = next((at + 1 for at, version in enumerate(log) if start and version.id == start.id), -1)
        return [self._select_shared(version.files) for version in log[position:]]

    def _describe(self, old: FileSet, new: FileSet, names: list[str]) -> list[str]:
        old, new = ({name: files[name] for name in names if name in files} for files in (old, new))
        return [f"  {line}" for line in self._writer.describe(old, new)]

    def _merge_ignore_patterns(self) -> None:
        """Add the patterns that the merged ignore file will have, because they decide which other files are merged."""
        own_patterns = self.ignore_patterns
        self.ignore_patterns = ["*"]  # leaves only the ignore file
        entry = self._merge_peers(self._read_shared_files(self._own)).get(IGNORE_FILE)
        content = self._contents.read(entry.digest) if entry and entry.digest else b""
        self.ignore_patterns = [*own_patterns, *parse_ignore_patterns(decode_text_file(content))]

    def _merge_peers(self, files: FileSet) -> FileSet:
        """Add each peer's versions that this node has missed, and then its edits.

        Versions are replayed one by one, because an undo and the change that it takes back add up to no difference.
        So after an undo here, this node's versions are replayed instead: the peer may have applied the same change.
        """
        known = self._own.log
        for number, peer in self._peers.items():
            base, common = self._find_base(known, peer)
            missed = self._list_files_since(peer.log, common)
            outside = {name: entry for name, entry in [base, *missed][-1].items() if os.path.isabs(name)}
            # A file that the peer has, but does not share, has not been removed there.
            unshared = {name: x for name, x in peer.files.items() if name in files and x.kind != "directory"}
            theirs = outside | unshared | self._read_shared_files(peer)
            if common is None or (missed and not _has_returned_since(known, common)):
                files, conflicts = self._replay([base, *missed, theirs], files)
            else:
                files, conflicts = self._replay([base, *self._list_files_since(known, common), files], theirs)
            if conflicts:
                reason = f"--merge cannot combine this node's {', '.join(conflicts)} with this change on node {number}:"
                advice = "Make that change here too, and then use --force in place of --merge."
                raise SipherdError("\n".join([reason, *self._describe(base, theirs, conflicts), advice]))
            known = [*known, *(version for version in peer.log if not _contains(known, version))]
        return files

    def _replay(self, steps: list[FileSet], files: FileSet) -> tuple[FileSet, list[str]]:
        """Return `files` with the change from each step to the next, and the files of the first conflict."""
        for old, new in pairwise(steps):
            files, conflicts = merge_files(old, new, files, self._merge_contents)
            if conflicts:
                return files, conflicts
        return files, []

    def _merge_contents(self, name: str, *digests: str) -> str | None:
        ours, base, theirs = map(self._contents.read, digests)
        is_key = any(b"-----BEGIN " in content for content in (ours, theirs))
        merged = None if is_key else merge_lines(ours, base, theirs)
        return None if merged is None else self._contents.add(merged)

    # -- only this node's certificates become the new version --------------------------------------

    def _plan_renewal(self) -> tuple[list[Version], list[str]]:
        log, _ = self._join_logs()
        names = set(self._rules.certificate_names)
        others = {name: entry for name, entry in self._read_last_files(self._own).items() if name not in names}
        for number, node in self._nodes.items():
            theirs = {name: entry for name, entry in self._read_last_files(node).items() if name not in names}
            if not node.log or not _has_same_contents(others, theirs):
                raise SipherdError(f"node {number} has another version, or none: first run `sipherd cluster apply`")
        files = others | self._select_shared({name: entry for name, entry in self._own.files.items() if name in names})
        if self._select_shared(log[-1].files) != files:
            log = [*log, self._new_version(log, files)]
        return log, list(self._object_to_exposed_secrets(self._select_certificates(files)))

    def _select_certificates(self, files: FileSet) -> FileSet:
        return {name: entry for name, entry in files.items() if name in self._rules.certificate_names}

    # -- an earlier version becomes the new one ----------------------------------------------------

    def _plan_return(self, own_files: FileSet, has_skipped_nodes: bool) -> tuple[list[Version], list[str]]:
        log = self._own.log
        if not log:
            raise SipherdError("this node has no previous version, because it has seen no `sipherd cluster apply`")
        for number, peer in self._peers.items():
            if peer.log and not _contains(log, peer.log[-1]) and _contains(peer.log, *log):
                newest = peer.log[-1]
                advice = "first run `sipherd cluster apply --merge` here"
                if _contains(peer.log, log[-1]):
                    advice = f"run the command on node {number}, or {advice}"
                raise SipherdError(
                    f"this node has missed node {number}'s version {newest.number}, "
                    f"which {newest.operator} has applied on node {newest.node}: {advice}"
                )
        last = self._read_last_files(self._own)
        is_everywhere = all(self._read_shared_files(peer) == own_files for peer in self._peers.values())
        if self._options.undo and own_files != last and is_everywhere and not has_skipped_nodes:
            # A deployment tool has copied a version to all nodes, and so that is the one to take back.
            log = [*log, self._new_version(log, own_files)]
            self._removable |= {name for name in own_files if not os.path.isabs(name)}
            return self._append_return(log, self._keep_linked_certificates(log[-2], own_files)), []
        wanted = self._keep_linked_certificates(self._select_earlier_version(log), last)
        new = self._select_shared(wanted.files)
        objections = []
        for number, node in self._nodes.items():
            base, _ = self._find_base(log, node)
            present = self._read_present_files(node, base, new)
            if lost := list_lost_changes(base, present, new):
                objections.append(f"node {number} has an edit that is in no version, which this would overwrite:")
                objections += self._describe(base, present, lost)
        if objections:
            objections.append(
                f"To keep it, apply it first. To discard it and go to version {wanted.number}, add --force."
            )
        if objections and wanted.id != log[-1].id:
            objections.append(f"To discard only the edit, use --to-version {log[-1].number} --force.")
        is_in_place = wanted is log[-1] or (self._options.to_version is not None and new == last)
        return log if is_in_place else self._append_return(log, wanted), objections

    def _keep_linked_certificates(self, wanted: Version, last: FileSet) -> Version:
        """Return `wanted` with the present certificates and keys that a program such as certbot renews behind links."""
        linked = {
            name: node.files[name]
            for node in reversed(self._nodes.values())
            for name in node.foreign_links.keys() & self._select_shared(wanted.files).keys()
            if node.files[name] != wanted.files[name] and b"-----BEGIN " in self._contents.read(node.files[name].digest)
        }
        files = wanted.files | linked
        if not linked or (self._options.undo and self._select_shared(files) == last):
            return wanted  # the renewal itself is to be undone, which replaces the links
        self.warnings.append(f"linked certificates and keys do not go back: {', '.join(sorted(linked))}")
        return wanted.model_copy(update={"files": files})

    def _select_earlier_version(self, log: list[Version]) -> Version:
        last = log[-1]
        if self._options.to_version is not None:
            wanted = next((version for version in log if version.number == self._options.to_version), None)
            reason = f"this node has no version {self._options.to_version}"
        elif last.restores and any(x.is_unfinished and _contains(x.log[-1:], last) for x in self._nodes.values()):
            return last  # this run completes an interrupted one, instead of going back a second time
        else:
            wanted = next((version for version in log if version.id == last.previous), None)
            reason = f"version {last.number} has no single previous version to return to"
        if wanted is None:
            raise SipherdError(f"{reason}: see `sipherd cluster versions`, and name one with --to-version")
        return wanted

    def _append_return(self, log: list[Version], wanted: Version) -> list[Version]:
        previous = wanted.previous if self._options.undo else log[-1].id
        version = self._new_version(log, wanted.files)
        return [*log, version.model_copy(update={"previous": previous, "restores": wanted.number})]

    # -- each node's part --------------------------------------------------------------------------

    def _build_change(self, node: NodeDescription, log: list[Version]) -> Change:
        after = self._select_shared(log[-1].files)
        before = {
            name: entry
            for name, entry in self._select_shared(node.files).items()
            if name in after or name in self._removable
        }
        # A directory stays if it has files that only this node has.
        kept = {str(parent) for name in node.files.keys() - before.keys() for parent in Path(name).parents}
        before = {name: entry for name, entry in before.items() if name in after or name not in kept}
        if self._options.certificates:
            before = self._select_certificates(before)
            after = self._select_certificates(after)
        links = self._own.foreign_links if node is not self._own else {}
        return Change(before=before, after=after, log=log, foreign_links=links, is_unfinished=True)

    def _compare_external_files(self, may_object: bool) -> list[str]:
        """Report the files that differ between the nodes and are not copied. Return objections for `file:` values."""
        sources = list(self._nodes.values()) if self._options.merge else [self._own]
        objections = []
        for name in sorted({name for node in sources for name in node.external_names}):
            digests = {node.external_digests.get(name) for node in self._nodes.values()} - {None}
            if len(digests) < 2 or is_ignored(name, self.ignore_patterns):
                continue
            text = (
                f"{name} differs between the nodes, and is not copied because it is outside the configuration's "
                f"directory. Copy it yourself, or move it there. If each node has its own, list it in {IGNORE_FILE}"
            )
            if may_object and any(name in node.secret_names for node in sources):
                objections.append(f"{text}.")
            else:
                self.warnings.append(text)
        return objections

    def _find_hazards(self, number: int, change: Change) -> Iterable[str]:
        for name in list_changed(change.before, change.after):
            old, new = change.before.get(name), change.after.get(name)
            if old is None or new is None:
                continue
            if target := self._nodes[number].foreign_links.get(name):
                yield (
                    f"{name} would change on node {number}, where it is a link to {target}. If each node has its own, "
                    f"list it in {IGNORE_FILE}. To replace the link with a copy, and leave its target, add --force."
                )
            if name == self._rules.key_name and old.digest != new.digest:
                yield (
                    f"{name} differs on node {number}, and nodes with different keys cannot replicate: "
                    "add --force, and then restart all nodes."
                )


def _has_returned_since(log: list[Version], start: Version) -> bool:
    """Return True if a version after `start` has gone back to an earlier one."""
    return any(version.restores for version in takewhile(lambda each: each.id != start.id, reversed(log)))


def _contains(log: list[Version], *versions: Version) -> bool:
    """Return True if a log has any of the versions."""
    return any(each.id == version.id for each in log for version in versions)


def _has_same_contents(first: FileSet, second: FileSet) -> bool:
    """Return True if two sets differ at most in their modes and owners."""
    contents = [{name: (x.digest, x.target) for name, x in files.items()} for files in (first, second)]
    return contents[0] == contents[1]
