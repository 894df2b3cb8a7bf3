"""The requests that are timed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

from loadtests.nodes.servers import DOMAIN
from loadtests.speed.console.population import FAILED_CALL_ID, LARGE_TENANT, make_user, name_call, name_outside_number

PROVIDER: Final = "provider"  # the account that sees all tenants
TENANT: Final = "tenant"  # the account of the large tenant
_CALL: Final = 65  # the index of a call in progress, and of one that has ended
_USER: Final = make_user(7 * _CALL)  # the caller of both, in the large tenant
_SMALL_USER: Final = make_user(7)
_RESIDENT: Final = make_user(14)


class Case(NamedTuple):
    """A request. Its response must contain `expected`, so that an empty page cannot pass."""

    name: str
    url: str
    expected: str
    account: str = PROVIDER
    method: str = "GET"
    make_fields: Callable[[int], dict[str, Any]] | None = None  # the body, from the number of the round
    has_next_page: bool = False
    has_limit: bool = True


def list_cases() -> Iterator[Case]:
    """Yield the cases, with the changes last."""
    yield from _list_provider_pages()
    for case in (*_list_shared_pages(), *_list_searches(), *_list_cdr_pages(), *_list_api_reads(), *_list_changes()):
        yield case
        if case.account == TENANT:
            yield case._replace(account=PROVIDER)


def _list_provider_pages() -> Iterator[Case]:
    small_tenant = _SMALL_USER.domain
    yield Case("overview", "/", "wrong password")
    yield Case("phones", "/phones", "Desk phone")
    yield Case("phones: filtered", f"/phones?name={LARGE_TENANT}", "Desk phone")
    yield Case("tenants", "/tenants", small_tenant, has_next_page=True)
    yield Case("tenant: small", f"/tenants/{small_tenant}", _SMALL_USER.display_name)
    yield Case("tenant: residents", f"/tenants/{DOMAIN}", _RESIDENT.display_name, has_next_page=True)
    yield Case("customer: resident", f"/customers/{_RESIDENT.aor}", "Desk phone")
    yield Case("carriers", "/carriers", "prefixes")
    yield Case("carrier", "/carriers/north", "prefixes")
    yield Case("call: failed", f"/call?id={FAILED_CALL_ID}", "403 Forbidden")
    yield Case("call: pcap", f"/call/pcap?id={FAILED_CALL_ID}", "403 Forbidden", has_limit=False)


def _list_shared_pages() -> Iterator[Case]:
    user, tenant = f"/customers/{_USER.aor}", f"/tenants/{LARGE_TENANT}"
    yield Case("start page", "/", "Calls", TENANT)
    yield Case("customers", "/customers", "/customers/", TENANT, has_next_page=True)
    yield Case("customer", user, "Desk phone", TENANT)
    yield Case("customer: history", f"{user}/history", "/call?id=", TENANT)
    yield Case("customer: changes", f"{user}/changes", "Added customer", TENANT)
    yield Case("tenant", tenant, make_user(0).display_name, TENANT, has_next_page=True)
    yield Case("tenant: history", f"{tenant}/history", "/call?id=", TENANT, has_next_page=True)
    yield Case("tenant: changes", f"{tenant}/changes", "Added customer", TENANT, has_next_page=True)
    yield Case("changes", "/changes", "Added customer", TENANT, has_next_page=True)
    yield Case("calls", "/calls", "/call?id=live", TENANT)
    yield Case("call: in progress", f"/call?id={name_call(_CALL, is_live=True)}", _USER.aor, TENANT)
    yield Case("call: ended", f"/call?id={name_call(_CALL)}", _USER.aor, TENANT)


def _list_searches() -> Iterator[Case]:
    def search(name: str, text: str, expected: str, account: str = TENANT) -> Case:
        return Case(f"search: {name}", f"/search?{urlencode({'q': text})}", expected, account)

    national = f"({_USER.number[2:5]}) {_USER.number[5:8]}-{_USER.number[8:]}"
    yield search("part of a name", "kowal", "Kowalski")
    yield search("two words", "müller josé", "José Müller")
    yield search("tenant and extension", f"acme {_USER.extension}", _USER.aor)
    yield search("extension", _USER.extension, _USER.aor)
    yield search("extension of many tenants", _SMALL_USER.extension, _SMALL_USER.aor, PROVIDER)
    yield search("number", national, _USER.aor)
    yield search("last digits", _USER.number[-7:], _USER.aor)
    yield search("Call-ID", name_call(_CALL), _USER.aor)
    yield search("outside number", name_outside_number(7 * _CALL), "/call?id=", PROVIDER)
    yield search("IP address", "198.51.100.7", "/call?id=", PROVIDER)
    yield search("unknown name", "zyxwv", "zyxwv")
    yield search("unknown number", "(415) 999-8877", "999-8877")
    yield search("unknown digits", "9999", "9999")


def _list_cdr_pages() -> Iterator[Case]:
    month = f"month={time.strftime('%Y-%m')}"
    for kind, account in (("customer", _USER.aor), ("tenant", LARGE_TENANT)):
        cdrs = f"/cdrs/{account}"
        yield Case(f"{kind}: CDRs", f"/{kind}s/{account}/cdrs", "data-load", TENANT)
        yield Case(f"{kind}: CDR list", f"{cdrs}/list?{month}", "<table", TENANT, has_next_page=kind == "tenant")
        yield Case(f"{kind}: CDRs of a number", f"{cdrs}/list?{month}&number={_USER.number[1:]}", "<table", TENANT)
        yield Case(f"{kind}: CDRs added up", f"{cdrs}/list?{month}&total=on", "answered", has_limit=False)
        yield Case(f"{kind}: CDR file", f"{cdrs}/download?{month}&format=csv", _USER.number[1:], has_limit=False)


def _list_api_reads() -> Iterator[Case]:
    for path, expected, account in (
        ("overview", "failures", PROVIDER),
        ("phones", "Desk phone", PROVIDER),
        ("carriers/north", "prefix_count", PROVIDER),
        ("search?q=kowal", "Kowalski", TENANT),
        ("customers", "display_name", TENANT),
        (f"users/{_USER.aor}/state", "Desk phone", TENANT),
        (f"tenants/{LARGE_TENANT}/state", "user_count", TENANT),
        (f"tenants/{LARGE_TENANT}/history", "call_id", TENANT),
        ("calls", "live", TENANT),
        ("changes", "add user", TENANT),
        (f"cdrs?user={_USER.aor}&from={time.strftime('%Y-%m')}-01", "duration", TENANT),
    ):
        yield Case(f"REST: {path.partition('?')[0]}", f"/api/v1/{path}", expected, account)


def _list_changes() -> Iterator[Case]:
    user, tenant = f"/customers/{_USER.aor}", f"/tenants/{LARGE_TENANT}"

    def post(name: str, url: str, expected: str, make_fields: Callable[[int], dict[str, Any]]) -> Case:
        back = {"back": url.rpartition("/")[0]}
        return Case(f"form: {name}", url, expected, PROVIDER, "POST", lambda n: back | make_fields(n))

    def change_setting(n: int) -> dict[str, Any]:
        return {"shown.settings.ring_seconds": "[]", "settings.ring_seconds": 40 + n % 80}

    yield post("add a customer", "/customers/add", "is added", lambda n: {"id": f"new{n}", "domain": LARGE_TENANT})
    yield post("save settings", f"{user}/settings", "are saved", change_setting)
    yield post("new password", f"/customers/{make_user(5).aor}/password", "password is set", lambda _: {})
    yield post("save a tenant's defaults", f"{tenant}/settings", "are saved", change_setting)
    yield Case("REST: change a user", f"/api/v1/users/{_USER.aor}", "ring_seconds", PROVIDER, "PUT", _build_settings)


def _build_settings(n: int) -> dict[str, Any]:
    return {"settings": {"ring_seconds": 5 + n % 30}}
