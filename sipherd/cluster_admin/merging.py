"""Three-way comparison of shared files: which of a peer's changes a version would lose, and how to keep them."""

from __future__ import annotations

import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from sipherd.cluster_admin.versions import FileEntry, FileSet, list_changed

# These change independently. For example, one node may edit a file while another makes it executable.
_ATTRIBUTES: Final = ("digest", "target", "mode", "owner", "group")

# Takes a name and the digests of our, the common and their content. Returns the merged one's; None on a conflict.
ContentMerger = Callable[[str, str, str, str], str | None]


def list_lost_changes(base: FileSet, theirs: FileSet, new: FileSet) -> list[str]:
    """Return the files whose change from `base` to `theirs` is missing in `new`."""
    return [
        name for name in list_changed(base, theirs) if _loses_change(base.get(name), theirs.get(name), new.get(name))
    ]


def _loses_change(base: FileEntry | None, theirs: FileEntry | None, new: FileEntry | None) -> bool:
    if base is None or theirs is None or new is None or len({base.kind, theirs.kind, new.kind}) > 1:
        return theirs != new
    return any(getattr(theirs, name) not in (getattr(base, name), getattr(new, name)) for name in _ATTRIBUTES)


def merge_files(base: FileSet, theirs: FileSet, ours: FileSet, merge: ContentMerger) -> tuple[FileSet, list[str]]:
    """Return `ours` with the changes from `base` to `theirs`, and the files for which that is impossible."""
    merged = dict(ours)
    conflicts = []
    for name in list_lost_changes(base, theirs, ours):
        if ours.get(name) == base.get(name):
            merged.pop(name, None)
            merged |= {name: theirs[name]} if name in theirs else {}
        elif all(name in files for files in (base, theirs, ours)) and (
            entry := _merge_entry(name, base[name], theirs[name], ours[name], merge)
        ):
            merged[name] = entry
        else:
            conflicts.append(name)
    for name in list(merged):  # one side may have emptied a directory to which the other has added a file
        for parent in map(str, Path(name).parents):
            if parent not in merged and (directory := ours.get(parent) or theirs.get(parent)):
                merged[parent] = directory
    return merged, conflicts


def _merge_entry(
    name: str, base: FileEntry, theirs: FileEntry, ours: FileEntry, merge: ContentMerger
) -> FileEntry | None:
    if len({base.kind, theirs.kind, ours.kind}) > 1:
        return None
    changes = {}
    for attribute in _ATTRIBUTES:
        our_value, base_value, their_value = (getattr(entry, attribute) for entry in (ours, base, theirs))
        if their_value in (base_value, our_value):
            continue
        if our_value == base_value:
            changes[attribute] = their_value
        elif attribute == "digest" and (digest := merge(name, our_value, base_value, their_value)):
            changes[attribute] = digest
        else:
            return None
    return ours.model_copy(update=changes)


def merge_lines(ours: bytes, base: bytes, theirs: bytes) -> bytes | None:
    """Return a text with the changes of both sides; None if they touch the same lines, or if there is no diff3."""
    with tempfile.TemporaryDirectory(prefix="sipherd-merge-") as directory:
        for name, content in (("ours", ours), ("base", base), ("theirs", theirs)):
            Path(directory, name).write_bytes(content)
        command = ["diff3", "--merge", "--show-overlap", "ours", "base", "theirs"]
        try:
            result = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True)
        except FileNotFoundError:
            return None
    return None if result.returncode else result.stdout
