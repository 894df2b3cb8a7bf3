"""Which calls a query asks for, and what a customer's extract may show of them."""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.dialog.billing.rejection_sources import REJECTED_BY_GATEWAY
from proxy.errors import SipherdError
from proxy.features.auth.directory_records import is_public_number
from proxy.numbers.home import Home
from proxy.numbers.parsing import parse_number
from workers.cdrs import fields, terms

DIRECTIONS: Final = ("outgoing", "incoming")
_ANONYMOUS_URI: Final = "sip:anonymous@anonymous.invalid"  # RFC 3323 §4.1.1.3
# What an extract shows of a call from another party. Any other field, also a future one, might identify that party.
_CALL_FIELDS: Final = frozenset(
    {"did", "node", "callee", "callee_tag", "destination", "dialled", "number", "called_user", "gateways", "withheld"}
    | {"start", "answer", "end", "setup_time", "duration", "unconfirmed", "inferred", "answer_margin", "end_basis"}
    | {"code", "reason", "hung_up", "refused_by", "cause", "q850_cause", "joined"}
)
_PAYER_FIELDS: Final = frozenset(
    {"billed_to", "forwarded_by", "transferred_by", "cost", "price_per_minute", "billed_seconds", "cost_estimated"}
)
_PRESENTED_FIELDS: Final = frozenset({"caller", "caller_id", "call_id", "attest", "verstat"})
_CALLER_FIELDS: Final = ("account", "caller", "caller_id", "call_id", "source")
# Where another customer has forwarded a call.
_TARGET_FIELDS: Final = frozenset({"destination", "dialled", "number", "called_user", "callee_tag", "refused_by"})
_GATEWAY_PREFIX: Final = REJECTED_BY_GATEWAY.decode()
# What the provider buys from whom.
_PROVIDER_FIELDS: Final = frozenset(
    {"cost", "price_per_minute", "billed_seconds", "cost_estimated", "gateways", "destination", "failed_attempts"}
    | {"profiles", "variables", "forks", "details"}
)


class InvalidFilterError(SipherdError):
    """A filter that cannot be applied. `name` is the filter's."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"The {name} {reason}.")
        self.name, self.reason = name, reason


@dataclass(frozen=True)
class Selection:
    """The filters of a query, all of which must match. `parse_selection` makes one from what a person has entered."""

    user_names: frozenset[str] = frozenset()  # the spellings of one user
    tenant: str = ""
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
            is_payer = self._is_customer(fields.read_payer(cdr))
            is_callee = any(map(self._is_customer, fields.list_called_users(cdr)))
            is_party = is_payer or is_callee or any(map(self._is_customer, fields.list_calling_users(cdr)))
            if not {"outgoing": is_payer, "incoming": is_callee, "": is_party}[self.direction]:
                return None
            cdr = self._hide_other_customers(cdr, is_payer)
            if not self.is_internal:
                cdr = _hide_carriers(cdr)
        # This comes last, because a search for a withheld number would otherwise confirm it.
        return cdr if not self.number or self._has_number(cdr) else None

    def _hide_other_customers(self, cdr: CdrFields, is_payer: bool) -> CdrFields:
        is_passed_on = cdr.get("forwarded_by") or cdr.get("transferred_by")
        if is_payer and not is_passed_on:
            return self._hide_callees(cdr)
        shown = _hide_other_party(cdr, is_payer, self.tenant or fields.find_tenant(min(self.user_names)))
        if is_payer or not is_passed_on or self._is_customer(fields.read_text(cdr, "called_user")):
            return shown
        if self._is_customer(fields.read_text(cdr, "account")):  # the customer has placed the call itself
            shown = {**shown, **{name: cdr[name] for name in _CALLER_FIELDS if name in cdr}}
        return _keep_only(shown, shown.keys() - _TARGET_FIELDS)

    def _hide_callees(self, cdr: CdrFields) -> CdrFields:
        """Return a payer's CDR without the target of another's failed forward, and without another tenant's users."""
        hidden: set[str] = set()
        if not all(map(self._is_customer, fields.list_forwarders(cdr))):
            hidden |= _TARGET_FIELDS | {"forwards", "failed_attempts"}
        tenant = fields.find_tenant(fields.read_payer(cdr))
        if not self.is_internal and any(fields.find_tenant(x) != tenant for x in fields.list_called_users(cdr)):
            hidden |= {"called_user", "addressed_users"}
        return _keep_only(cdr, cdr.keys() - hidden) if hidden else cdr

    def _is_customer(self, party: str) -> bool:
        is_user = not self.user_names or party in self.user_names
        return is_user and (not self.tenant or fields.find_tenant(party) == self.tenant)

    def _has_number(self, cdr: CdrFields) -> bool:
        return self._normalize(self.number) in map(self._normalize, terms.list_numbers(cdr))

    def _normalize(self, text: str) -> str:
        number = parse_number(text, self.home, from_carrier=True)
        return text if number is None else number.digits


def _hide_other_party(cdr: CdrFields, is_payer: bool, tenant: str) -> CdrFields:
    """Return the CDR of a call that the customer has received, forwarded or transferred, without the caller's data."""
    # Other CDRs do not say whether the number was withheld.
    is_known = cdr.get("caller_id") or (cdr.get("addressed_users") and cdr.get("refused_by"))
    is_presented = is_known and not cdr.get("withheld")
    shown = _CALL_FIELDS.union(_PAYER_FIELDS if is_payer else (), _PRESENTED_FIELDS if is_presented else ())
    extract = _keep_only(cdr, shown)
    if fields.find_tenant(fields.read_text(cdr, "account")) not in ("", tenant):  # both URIs have the caller's domain
        number = fields.read_uri_user(extract, "caller")
        extract = {
            **extract,
            "caller": f"tel:{number}" if is_public_number(number) else "",
            "callee": f"tel:{fields.read_uri_user(cdr, 'callee')}",
        }
    return {**extract, "caller": _ANONYMOUS_URI} if cdr.get("withheld") else extract


def _hide_carriers(cdr: CdrFields) -> CdrFields:
    """Return a CDR without what the provider buys from whom."""
    if fields.read_text(cdr, "refused_by").startswith(_GATEWAY_PREFIX):
        cdr = {**cdr, "refused_by": _GATEWAY_PREFIX.strip(), "phrase": ""}
    return _keep_only(cdr, cdr.keys() - _PROVIDER_FIELDS)


def _keep_only(cdr: CdrFields, shown: Set[str]) -> CdrFields:
    """Return a CDR whose other texts, lists and objects are empty, and whose other values are left out."""
    return {
        name: value if name in shown else type(value)()
        for name, value in cdr.items()
        if name in shown or isinstance(value, str | list | dict)
    }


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
