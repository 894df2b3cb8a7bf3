"""Which calls a query asks for."""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.errors import SipherdError
from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from workers.cdrs import fields, terms
from workers.cdrs.extracts import Customer, make_extract

DIRECTIONS: Final = ("outgoing", "incoming")


class InvalidFilterError(SipherdError):
    """A filter that cannot be applied. `name` is the filter's."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"The {name} {reason}.")
        self.name, self.reason = name, reason


@dataclass(frozen=True)
class Selection(Customer):
    """The filters of a query, all of which must match. `parse_selection` makes one from what a person has entered."""

    number: str = ""
    carrier: str = ""
    direction: str = ""
    is_answered_only: bool = False
    is_internal: bool = False  # a user's or a tenant's calls have their carriers and costs too
    home: Home = field(default_factory=Home, compare=False)

    def list_term_choices(self) -> list[set[str]]:
        """Return sets of terms. A matching CDR has a term of each set."""
        choices = [{terms.USER + name for name in self.user_names}] if self.user_names else []
        if self.number:
            spellings = (self.number, self._normalize(self.number))
            choices.append({terms.NUMBER + terms.find_number_suffix(each) for each in spellings})
        if self.tenant:
            choices.append({terms.TENANT + self.tenant})
        if self.carrier:
            choices.append({terms.CARRIER + self.carrier})
        return choices

    def apply(self, cdr: CdrFields) -> CdrFields | None:
        """Return a CDR as the result shows it, or None if it does not match."""
        if self.is_answered_only and cdr.get("answer") is None:
            return None
        if self.carrier and fields.read_carrier(cdr) != self.carrier:
            return None
        if self.user_names or self.tenant:
            is_payer = self.includes(fields.read_payer(cdr))
            is_callee = any(map(self.includes, fields.list_called_users(cdr)))
            is_party = is_payer or is_callee or any(map(self.includes, fields.list_calling_users(cdr)))
            if not {"outgoing": is_payer, "incoming": is_callee, "": is_party}[self.direction]:
                return None
            cdr = make_extract(cdr, self, self.is_internal)
        # This comes last, because a search for a withheld number would otherwise confirm it.
        return cdr if not self.number or self._has_number(cdr) else None

    def _has_number(self, cdr: CdrFields) -> bool:
        return self._normalize(self.number) in map(self._normalize, terms.list_numbers(cdr))

    def _normalize(self, text: str) -> str:
        number = parse_number(text, self.home, from_carrier=True)
        return text if number is None else number.digits


def parse_selection(
    home: Home,
    default_domain: str,
    *,
    user: str | None = None,
    tenant: str | None = None,
    number: str | None = None,
    carrier: str | None = None,
    direction: str | None = None,
    answered: bool = False,
    internal: bool = False,
) -> Selection:
    """Return the selection for filters as a person has entered them. Raise InvalidFilterError.

    Args:
        home: Where numbers without a + are dialled.
        default_domain: The domain of a user who is named without one, unless `tenant` is given.
        user: USER@DOMAIN, USER, or the IP address of a payer. It need not exist any more.
        tenant: A domain.
        number: A calling or called number, in any notation.
        carrier: The name of a gateway.
        direction: "outgoing" for the calls that are billed to the user or tenant, "incoming" for those to it.
        answered: Leave out the calls that were not answered.
        internal: Also show the carriers and the costs of a user's or a tenant's calls.
    """
    for name, text in (("user", user), ("tenant", tenant), ("number", number), ("carrier", carrier)):
        # An unset variable of a script must not give one customer the calls of all.
        if text is not None and not (text.strip() and text.isprintable()):
            raise InvalidFilterError(name, "must be printable text, and not empty")
    if number is not None and (not terms.find_number_suffix(number) or any(map(str.isalpha, number))):
        raise InvalidFilterError("number", "must be a telephone number or an extension")
    if direction is not None and (direction not in DIRECTIONS or not (user or tenant)):
        raise InvalidFilterError("direction", "must be outgoing or incoming, and needs a user or a tenant")
    domain = (tenant or "").strip().lower()
    names = _list_user_names(user.strip(), domain or default_domain, home) if user else frozenset()
    number, carrier = (number or "").strip(), (carrier or "").strip()
    return Selection(names, domain, number, carrier, direction or "", answered, internal, home)


def _list_user_names(text: str, default_domain: str, home: Home) -> frozenset[str]:
    try:
        address = ip_address(text.strip("[]"))
    except ValueError:
        pass
    else:
        return frozenset((str(address), f"[{address}]"))
    name, _, domain = text.removeprefix("sip:").partition("@")
    if not name or not (domain := domain.lower() or default_domain):
        raise InvalidFilterError("user", "must be written as USER@DOMAIN")
    names = {name}
    # The area code is left out, because an extension is another user than the local number with its digits.
    number = parse_number(name, Home(home.country), from_carrier=True)
    if number is not None and number.e164 and (number.is_valid or not name.isdigit()):
        names |= {number.e164, number.e164.removeprefix("+")}
    return frozenset(f"{each}@{domain}" for each in names)
