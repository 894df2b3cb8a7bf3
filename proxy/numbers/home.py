# cython: embedsignature=True, embedsignature.format=clinic
"""The place from which a number is dialled."""

from __future__ import annotations

from functools import lru_cache

from proxy.numbers.number import NO_COUNTRY
from proxy.numbers.plan import NumberingPlan, find_plans, load_plan
from proxy.numbers.short_codes import load_short_codes


class Home:
    """The country and the area from which a number is dialled.

    Args:
        country: A code of ISO 3166, such as "GB". Without one, only numbers with a + can be read.
        area_code: The digits that a local number omits, with or without the trunk prefix, such as "020".

    Raises:
        ValueError: The country is unknown.
    """

    __slots__ = ("_area_code", "_number", "_plan")

    def __init__(self, country: str = "", area_code: str = "") -> None:
        self._plan: NumberingPlan | None = load_plan(country) if country else None
        self._area_code = area_code.removeprefix(self._plan.trunk_prefix) if self._plan and area_code else ""
        self._number = ""

    def __repr__(self) -> str:
        return f"Home({self.country!r}, {self.area_code!r})"

    @property
    def country(self) -> str:
        """The country's code of ISO 3166, or ""."""
        return "" if self._plan is None else self._plan.region

    @property
    def country_code(self) -> str:
        """The country's calling code, such as "44", or ""."""
        return "" if self._plan is None else self._plan.country_code

    @property
    def area_code(self) -> str:
        """The area code without the trunk prefix, such as "20" for London; "" if there are no local numbers."""
        return (self._number and _find_area_code(self._number)) or self._area_code

    @property
    def emergency_numbers(self) -> tuple[str, ...]:
        """The country's emergency numbers. The first one reaches every service."""
        return () if self._plan is None else load_short_codes(self._plan.region).emergency_numbers

    def of(self, number: str) -> Home:
        """Return the home of a caller, given the caller's own number in E.164 format.

        This home supplies what the number does not tell: the area code of a mobile number, or everything for a name.

        Example:
            manchester = sipherd.Home("GB", "020").of("+441614960000")
        """
        plan = self._plan
        if plan is None or plan.shares_country_code or not number.startswith(plan.e164_prefix):
            plan = self._find_plan(number) if number[:1] == "+" and number[1:].isdigit() and number.isascii() else None
        if plan is None or plan.region == NO_COUNTRY:
            return self
        home = Home.__new__(Home)
        home._plan = plan
        home._area_code = self._area_code if plan is self._plan else ""
        home._number = number
        return home

    def split_caller_id_prefix(self, dialled: str) -> tuple[bool | None, str]:
        """Remove a prefix such as `*67` in North America or `141` in the UK from a dialled number.

        Returns:
            True if the prefix withholds the caller's number, False if it presents it, or None if there is none; and
            what follows the prefix.

        Example:
            withholds, number = sipherd.Home("GB").split_caller_id_prefix(request.uri.user)
        """
        if self._plan is not None and dialled.startswith(self._plan.caller_id_prefixes):
            for prefix, withholds in self._plan.withholds_by_prefix.items():
                if dialled.startswith(prefix) and len(dialled) > len(prefix) + 1:
                    return withholds, dialled[len(prefix) :]
        return None, dialled

    def remove_outside_line(self, digits: str) -> str:
        """Return the emergency number that follows a digit for an outside line, as in 9911; otherwise `digits`.

        Example:
            number = sipherd.Home("US").remove_outside_line(request.uri.user)
        """
        numbers = self.emergency_numbers
        return digits[1:] if digits[1:] in numbers and digits not in numbers else digits

    def _find_plan(self, number: str) -> NumberingPlan | None:
        own = self._plan
        if own is not None and number.startswith(own.e164_prefix) and own.find_type(number[len(own.e164_prefix) :]):
            return own
        plans = find_plans(number[1:])
        if len(plans) < 2:
            return plans[0] if plans else None
        national = number[len(plans[0].e164_prefix) :]
        candidates = (self._plan, *plans) if self._plan is not None and self._plan in plans else plans
        for plan in candidates:
            if plan.find_type(national):
                return plan
        return next((each for each in plans if each.has_leading_digits(national)), candidates[0])


@lru_cache(1024)
def _find_area_code(number: str) -> str:
    """Return the area code of a number in E.164 format, or "". This is slow, but only local numbers need it."""
    import phonenumbers

    try:
        parsed = phonenumbers.parse(number)
    except phonenumbers.NumberParseException:
        return ""
    return phonenumbers.national_significant_number(parsed)[: phonenumbers.length_of_geographical_area_code(parsed)]
