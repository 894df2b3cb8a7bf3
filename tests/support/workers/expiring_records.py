"""Stores records for the timekeeper's expiry sweep."""

from __future__ import annotations

from proxy.registrar.binding import Binding, encode_bindings
from workers.runtime.child import ChildProcessContext


def put(context: ChildProcessContext, key: bytes, *expires: int) -> None:
    bindings = []
    for number, at in enumerate(expires):
        binding = Binding(b"sip:%d@192.0.2.1" % number)
        binding.expires_at = at
        bindings.append(binding)
    earliest = min((at for at in expires if at), default=2**40)
    context.tables.location.commit(key, 0, encode_bindings(bindings), earliest, len(bindings))
