"""Recognises edits that are probably accidents, such as the effects of `git stash` or of restoring a backup."""

from __future__ import annotations

import stat
from collections.abc import Callable

from sipherd.cluster_admin.merging import ContentMerger
from sipherd.cluster_admin.versions import FileEntry, FileSet, Version


def find_reverted_version(
    log: list[Version], name: str, new: FileEntry | None, is_own: Callable[[Version], bool], merge: ContentMerger
) -> Version | None:
    """Return another administrator's version whose change to a file `new` takes back; None if there is none.

    That is so if the file, or every line that has changed since, is exactly as it was before that version.
    `new` is None for a removed file. `is_own` returns True for a version that the file's editor has applied.
    """
    last = log[-1].files.get(name)
    if _identify_content(new) == _identify_content(last):
        return None
    seen = {_identify_content(last)}
    foreign = None
    for position in reversed(range(1, len(log))):
        version = log[position]
        earlier = log[position - 1].files.get(name)
        content = _identify_content(earlier)
        is_changed = content != _identify_content(version.files.get(name))
        if is_changed and (not is_own(version) or name in version.merged_files):
            foreign = version
        if content in seen:
            continue
        seen.add(content)
        if content == _identify_content(new):
            return foreign
        if foreign and new and last and earlier and all(entry.kind == "file" for entry in (new, last, earlier)):
            with_reversal = merge(name, new.digest, last.digest, earlier.digest)
            if with_reversal == new.digest:
                return foreign
    return None


def _identify_content(entry: FileEntry | None) -> tuple[str, str]:
    """Return what a file or a link holds. A directory counts as missing, because only its files matter."""
    return (entry.digest, entry.target) if entry else ("", "")


def list_exposed_files(old: FileSet, new: FileSet) -> list[str]:
    """Return the files and directories that all users may read or write in `new`, but not in `old`."""
    return [
        name
        for name in sorted(old.keys() & new.keys())
        if old[name].kind == new[name].kind and new[name].mode & ~old[name].mode & (stat.S_IROTH | stat.S_IWOTH)
    ]
