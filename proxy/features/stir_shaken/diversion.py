"""Chains of `div` PASSporTs, which lead from the number first called to the current target (RFC 8946 §4.2)."""

from __future__ import annotations

from collections import Counter
from typing import Final

from proxy.features.stir_shaken.passport import Passport

# A call may ring or be connected for long before it is diverted, so only the outermost PASSporT must be fresh.
MAX_INNER_PASSPORT_AGE_S: Final = 3 * 3_600


class PassportChain:
    """A `shaken` PASSporT and the `div` PASSporTs of the same request, of which there may be none.

    Attributes:
        destinations: All numbers that the call has been sent to.
        targets: Those that it has not been diverted from since.
        is_linked: False if a `div` PASSporT diverts a number that was never called.
    """

    def __init__(self, original: Passport, diversions: list[Passport]) -> None:
        self.original = original
        self.diversions = diversions
        self.passports = (original, *diversions)
        self.destinations = self.targets = list(original.dest)
        unlinked = list(diversions)
        while linked := [item for item in unlinked if item.diverted_number in self.destinations]:
            unlinked.remove(linked[0])
            self.destinations += linked[0].dest
        self.is_linked = not unlinked
        if diversions:
            # Counting needs no order of the headers, and allows for a call that returns to an earlier number.
            self.targets = list(Counter(self.destinations) - Counter(item.diverted_number for item in diversions))

    def is_fresh(self, target: str, now: int, fresh_seconds: int) -> bool:
        """Return True if the PASSporT for `target` is fresh, and no other one is too old or dated in the future."""
        max_age_s, is_target_fresh = max(fresh_seconds, MAX_INNER_PASSPORT_AGE_S), False
        for passport in self.passports:
            age_s = now - passport.iat
            if not -fresh_seconds <= age_s <= max_age_s:
                return False
            is_target_fresh |= age_s <= fresh_seconds and target in passport.dest
        return is_target_fresh
