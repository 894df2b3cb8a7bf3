"""The result of reading a telephone number, and the classes by which calls are barred and priced."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

NumberClass = Literal[
    "national", "mobile", "international", "toll_free", "shared_cost", "premium", "satellite", "personal", "unknown"
]
NO_COUNTRY: Final = "001"  # the region of +800, +881 and the like
EXPENSIVE_CLASSES: Final[frozenset[NumberClass]] = frozenset(("premium", "satellite", "personal", "unknown"))


class Number(NamedTuple):
    """A public telephone number or a short code, as `parse_number` returns it.

    Attributes:
        digits: The number as a carrier gets it: in E.164 format, such as "+13125550142", or a short code, such as
            "988".
        region: The country's code of ISO 3166, such as "JM"; "001" for a number that belongs to none.
        classes: Seen from the caller's country, one of "national", "mobile" and "international". It may also be
            "toll_free", "shared_cost", or one of the expensive classes: "premium", "satellite", "personal" (follow-me
            numbers and pagers) and "unknown" (an unallocated range, or a long short code without a known price).
        is_free: True if a call costs the caller nothing.
        is_emergency: True for an emergency number of the caller's country.
        is_valid: False if `phonenumbers` does not list the number. It may be in a new range, or have extra digits.
    """

    digits: str
    region: str
    classes: frozenset[NumberClass]
    is_free: bool = False
    is_emergency: bool = False
    is_valid: bool = True

    @property
    def e164(self) -> str:
        """The number in E.164 format; "" for a short code."""
        return self.digits if self.digits[0] == "+" else ""

    @property
    def is_essential(self) -> bool:
        """True for an emergency number or a free short code, such as 988. No suspension, barring or cap may stop it."""
        return self.is_free and self.digits[0] != "+"

    @property
    def is_non_geographic(self) -> bool:
        """True for a number that belongs to no country, such as +800 or a satellite phone's."""
        return self.region == NO_COUNTRY

    @property
    def is_expensive(self) -> bool:
        """True if the number is in one of the expensive `classes`."""
        return not EXPENSIVE_CLASSES.isdisjoint(self.classes)

    @property
    def national(self) -> str:
        """The number as it is written in its own country, such as "(312) 555-0142"."""
        import phonenumbers

        if not self.e164:
            return self.digits
        return phonenumbers.format_number(phonenumbers.parse(self.digits), phonenumbers.PhoneNumberFormat.NATIONAL)
