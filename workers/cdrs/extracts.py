"""Limits a CDR to the fields that a customer's extract may show."""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from typing import Final

from proxy.dialog.billing.duplicate_cdrs import CdrFields
from proxy.dialog.billing.rejection_sources import REJECTED_BY_GATEWAY
from proxy.features.auth.directory_records import is_public_number
from workers.cdrs import fields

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


@dataclass(frozen=True)
class Customer:
    """The user or tenant that an extract is for; neither if it is for the provider."""

    user_names: frozenset[str] = frozenset()  # the spellings of one user
    tenant: str = ""

    def includes(self, party: str) -> bool:
        """Return True if a party of a CDR is this user, or a user of this tenant."""
        is_user = not self.user_names or party in self.user_names
        return is_user and (not self.tenant or fields.find_tenant(party) == self.tenant)


def make_extract(cdr: CdrFields, customer: Customer, is_internal: bool) -> CdrFields:
    """Return a CDR without the data of other customers, and unless `is_internal`, without carriers and costs."""
    is_payer = customer.includes(fields.read_payer(cdr))
    if is_payer and not _is_passed_on(cdr):
        shown = _hide_callees(cdr, customer, is_internal)
    else:
        shown = _hide_other_party(cdr, is_payer, customer.tenant or fields.find_tenant(min(customer.user_names)))
        if not is_payer and _is_passed_on(cdr) and not customer.includes(fields.read_text(cdr, "called_user")):
            shown = _hide_forward_target(cdr, shown, customer)
    return shown if is_internal else _hide_carriers(shown)


def _is_passed_on(cdr: CdrFields) -> bool:
    return bool(cdr.get("forwarded_by") or cdr.get("transferred_by"))


def _hide_forward_target(cdr: CdrFields, shown: CdrFields, customer: Customer) -> CdrFields:
    """Return the extract `shown` of a call that another customer has forwarded or transferred, without its target."""
    if customer.includes(fields.read_text(cdr, "account")):  # the customer has placed the call itself
        shown = {**shown, **{name: cdr[name] for name in _CALLER_FIELDS if name in cdr}}
    return _keep_only(shown, shown.keys() - _TARGET_FIELDS)


def _hide_callees(cdr: CdrFields, customer: Customer, is_internal: bool) -> CdrFields:
    """Return a payer's CDR without the target of another's failed forward, and without another tenant's users."""
    hidden: set[str] = set()
    if not all(map(customer.includes, fields.list_forwarders(cdr))):
        hidden |= _TARGET_FIELDS | {"forwards", "failed_attempts"}
    tenant = fields.find_tenant(fields.read_payer(cdr))
    if not is_internal and any(fields.find_tenant(x) != tenant for x in fields.list_called_users(cdr)):
        hidden |= {"called_user", "addressed_users"}
    return _keep_only(cdr, cdr.keys() - hidden) if hidden else cdr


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
