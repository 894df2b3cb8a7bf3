"""Optional services for policies: script tables, bans, custom counters and the dialplan."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from proxy.features.policy_tools.dialplan import Dialplan
from proxy.script_tables.table import ScriptTable


class BanList(Protocol):
    """The interface of the list of IP addresses that are banned by flood protection (`[flood]`)."""

    def ban(self, address: str, seconds: float) -> bool:
        """Make all cluster nodes drop the traffic from an IP address for `seconds`. Return False,
        without banning it, if the address is trusted.
        """

    def count_wrong_password(self, address: str) -> None:
        """Count a failed authentication from an IP address, and ban the address after too many."""


class CustomCounters(Protocol):
    """The protocol of the object through which a policy increments the statistics counters that it has declared."""

    def increment(self, name: str, amount: int) -> None:
        """Increase a custom counter; raise KeyError if its name is not declared."""


class PolicyServices:
    """The optional services that a policy can use; a reload may replace any of them."""

    def __init__(self) -> None:
        self.tables: Mapping[str, ScriptTable] = {}  # the policy's shared tables, by name
        self.clock_offset_ms = 0  # added to `now()`; the test kit sets it
        self.bans: BanList | None = None  # set if [flood] is enabled
        self.custom_counters: CustomCounters | None = None
        self.find_password: Callable[..., Any] | None = None  # the policy's function, if defined
        # whether this worker owns a Call-ID
        self.is_call_id_owned_by_worker: Callable[[bytes], bool] = lambda call_id: True
        self.dialplan = Dialplan()  # loaded from the database
