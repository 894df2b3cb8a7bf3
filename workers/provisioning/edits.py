"""Describes who has changed which field of a record from what to what, for the change log and the `audit` log line."""

from __future__ import annotations

import os
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol

import orjson

from workers.system.login_names import find_operator_name

GATEWAY_ACCOUNT_PREFIX: Final = "gateway/"  # a gateway may be named like a tenant's domain
MAX_EDITS_LOGGED_WITH_VALUES: Final = 100  # of one import; the change log has the values of all
_MAX_LOGGED_CHARS: Final = 1_000  # of the ids, or of the values, in one log line
_MAX_VALUES_BYTES: Final = 16_384  # more than a user's old and new settings need
_MAX_SHORTENED_VALUE_CHARS: Final = 250
_URI_PASSWORD: Final = re.compile(rb'((?:sips?:|://)[^:@\s"\\]{0,256}:)[^@\s"]{1,256}@', re.IGNORECASE)

# The old and the new value of each field, or None for a secret.
FieldChanges = dict[str, tuple[Any, Any] | None]


class Author(Protocol):
    """The person or program that makes a change. The control process's `Operator` is one."""

    @property
    def name(self) -> str:
        """The management account or the system user."""

    @property
    def source(self) -> str:
        """The IP address or the process."""

    @property
    def interface(self) -> str:
        """The way by which the change has arrived, such as "api"."""

    @property
    def sudo_user(self) -> str:
        """The user who has called sudo, or ""."""


class PlainAuthor(NamedTuple):
    """An author outside the control process."""

    name: str
    source: str
    interface: str
    sudo_user: str = ""


UNKNOWN_AUTHOR: Final = PlainAuthor("unknown", "", "")
POLICY_AUTHOR: Final = PlainAuthor("policy", "", "sip")  # of `User.change`, as after a star code


def identify_shell_user() -> PlainAuthor:
    """Return the author of this process's subcommand."""
    return PlainAuthor(find_operator_name(), f"pid:{os.getpid()}", "cli")


class Edit(NamedTuple):
    """The change of one record."""

    action: str  # such as "add user"
    id: str
    kind: str  # such as "user"
    account: str = ""  # the AoR of the user that it concerns, a tenant's domain, or a gateway with the prefix
    values: str = "{}"  # `FieldChanges` as JSON

    @property
    def fields(self) -> list[str]:
        """The names of the changed fields."""
        return [*orjson.loads(self.values)]

    def without_values(self) -> Edit:
        """Return the edit with only the names of its fields."""
        names = _remove_values(self.values)
        return self if names == self.values else Edit(self.action, self.id, self.kind, self.account, names)


@lru_cache(64)  # most rows of an import change the same fields
def _remove_values(values: str) -> str:
    return orjson.dumps(dict.fromkeys(orjson.loads(values))).decode()


def build_edit(verb: str, kind: str, record_id: str, account: str, changes: FieldChanges) -> Edit:
    """Return the edit with an action such as "add user". The edits of an import share their equal texts."""
    return Edit(sys.intern(f"{verb} {kind}"), record_id, kind, account, sys.intern(encode_values(changes)))


def compare_records(old: Mapping[str, Any] | None, new: Mapping[str, Any] | None) -> FieldChanges:
    """Return the fields that differ. None is a record that does not exist; the other one's empty fields are omitted."""
    before, after = old or {}, new or {}
    pairs = {name: (before.get(name), after.get(name)) for name in {**before, **after} if name != "id"}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1] and any(pair)}


def encode_values(changes: FieldChanges) -> str:
    """Return changes as JSON of a limited size, without the passwords in URIs."""
    text = orjson.dumps(changes, default=str)
    text = _URI_PASSWORD.sub(rb"\1***@", text) if b"@" in text else text
    if len(text) > _MAX_VALUES_BYTES:
        text = orjson.dumps({name: pair and _shorten(*pair) for name, pair in orjson.loads(text).items()})
    return text.decode()


def _shorten(old: Any, new: Any) -> list[Any]:
    """Return two long values without the items that they have in common, or else as text that is cut off."""
    if isinstance(old, list) and isinstance(new, list):
        old, new = [each for each in old if each not in new], [each for each in new if each not in old]
    texts = [orjson.dumps(value).decode() for value in (old, new)]
    return [
        value if len(text) <= _MAX_SHORTENED_VALUE_CHARS else text[:_MAX_SHORTENED_VALUE_CHARS] + "…"
        for value, text in zip((old, new), texts, strict=True)
    ]


def describe_edits(edits: Iterable[Edit]) -> Iterator[tuple[str, dict[str, str]]]:
    """Yield the action and the parameters of each audit line. Records with the same change share a line."""
    ids_by_change = defaultdict(list)
    for edit in sorted(edits):
        ids_by_change[edit.action, edit.values].append(edit.id)
    for (action, values), ids in ids_by_change.items():
        changes = orjson.loads(values)
        fields = {"fields": ",".join(changes)} if changes else {}
        sides = {
            side: orjson.dumps(known).decode()[:_MAX_LOGGED_CHARS]
            for index, side in enumerate(("old", "new"))
            if (known := {name: pair[index] for name, pair in changes.items() if pair and pair[index] is not None})
        }
        for portion in textwrap.wrap(" ".join(ids), _MAX_LOGGED_CHARS, break_on_hyphens=False):
            yield action, {**fields, "account": portion, **sides}
