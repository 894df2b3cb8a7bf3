"""Identifies the sender of a management request, for access control and the audit log."""

from __future__ import annotations

import pwd
import re
import socket
from collections.abc import Mapping
from functools import lru_cache
from typing import Final, NamedTuple

from workers.runtime.logs import Log
from workers.settings.control import AccessLevel, ManagementAccount
from workers.system.socket_owner import read_unix_peer

_URI_PASSWORD: Final = re.compile(r"((?:sips?:|://)[^:@\s]{0,256}:)[^@\s]{1,256}@", re.IGNORECASE)
CLUSTER_INTERFACE: Final = "cluster"
CONSOLE_INTERFACE: Final = "page"
SOCKET_INTERFACE: Final = "socket"
MAX_AUDITED_CHARACTERS: Final = 1_000  # of one value


class Operator(NamedTuple):
    """A person or program that manages the server."""

    name: str
    source: str  # an IP address, or the PID of a local client
    interface: str
    access: AccessLevel = "full"
    tenant: str = ""  # the only domain that the operator may see; empty for all
    sudo_user: str = ""  # as a local client states it

    @classmethod
    def from_account(cls, account: ManagementAccount, source: str, interface: str) -> Operator:
        """Return the owner of one of the `[control] accounts`."""
        return cls(account.name, source, interface, account.access, account.tenant or "")

    @property
    def may_change_customers(self) -> bool:
        """True if the operator may change users, tenants and their calls. The caller must check `tenant`."""
        return self.access != "read-only"

    @property
    def may_change_server(self) -> bool:
        """True if the operator may change what all customers share, such as carriers or the cluster."""
        return self.access == "full" and not self.tenant

    @property
    def name_for_peers(self) -> str:
        """The operator in the audit log of a node to which a command is forwarded."""
        return f"{self.name}/{self.sudo_user}" if self.sudo_user else self.name

    @property
    def is_peer(self) -> bool:
        """True if another node of the cluster has forwarded the request."""
        return self.interface == CLUSTER_INTERFACE

    def audit(self, log: Log, action: str, result: object, parameters: Mapping[str, object] | None = None) -> None:
        """Log a change or an attempt at one. The parameters come last, because a long line is cut off."""
        fields = {"operator": self.name, "source": self.source, "interface": self.interface}
        if self.sudo_user:
            fields["sudo_user"] = self.sudo_user[:MAX_AUDITED_CHARACTERS]
        for name, value in (("action", action), ("result", result), *(parameters or {}).items()):
            fields.setdefault(name, _URI_PASSWORD.sub(r"\1***@", str(value))[:MAX_AUDITED_CHARACTERS])
        log.audit(**fields)


def identify_local_operator(connection: socket.socket) -> Operator:
    """Return the system user at the other end of a Unix socket."""
    pid, uid = read_unix_peer(connection)
    return Operator(find_user_name(uid), f"pid:{pid}", SOCKET_INTERFACE)


@lru_cache(256)  # the lookup may go to a directory server
def find_user_name(uid: int) -> str:
    """Return the name of a system user, for the audit log."""
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid:{uid}"
