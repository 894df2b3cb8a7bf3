"""The cases of the console, on a single node. The time of a form includes the page that follows it."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from typing import Any, Final
from urllib.parse import urlencode

from loadtests.nodes.servers import DOMAIN
from loadtests.speed.interfaces.cases import (
    CALL,
    PROVIDER,
    RESIDENT,
    SMALL_TENANT_USER,
    TENANT,
    UNPACKED_CDRS,
    USER,
    Request,
    Steps,
)
from loadtests.speed.interfaces.commands import STORED_RATES
from loadtests.speed.interfaces.population import (
    FAILED_CALL_ID,
    LARGE_TENANT,
    make_user,
    name_call,
    name_outside_number,
)
from loadtests.speed.interfaces.routes import STORED_USERS

_get: Final = partial(Request, "GET")
_get_as_tenant: Final = partial(Request, "GET", account=TENANT)
_FIRST_CHANGED_INDEX: Final = 30  # the API's cases change the calls and users before it


def list_pages(round_number: int) -> Iterator[Steps]:
    """Yield the cases, with the forms last. The provider also requests what the large tenant does."""
    for request in (*_list_provider_pages(), *_list_shared_pages(), *_list_searches(), *_list_cdr_pages()):
        yield (request,)
        if request.account == TENANT:
            yield (request._replace(account=PROVIDER),)
    yield _list_customer_forms(round_number)
    yield _list_tenant_forms(round_number)
    yield _list_carrier_forms()
    index = _FIRST_CHANGED_INDEX + round_number
    call_id, spender = name_call(index, is_live=True), make_user(index).aor
    yield (_post(f"/spending/{spender}/reset", "from zero", {"back": f"/customers/{spender}"}),)
    yield (_post("/call/end", "is ended", {"id": call_id, "back": "/calls"}),)
    upload = {"file": "tenant-users.csv", "baseline": STORED_USERS}
    yield (_post(f"/tenants/{LARGE_TENANT}/import", "is imported", {"kind": "users"}, **upload),)


def _list_provider_pages() -> Iterator[Request]:
    small_tenant = SMALL_TENANT_USER.domain
    yield _get("/login", "password")
    yield _get("/", "wrong password", label="overview")
    yield _get("/phones", "Desk phone")
    yield _get(f"/phones?name={LARGE_TENANT}", "Desk phone", label="filtered")
    yield _get("/tenants", small_tenant, has_next_page=True)
    yield _get(f"/tenants/{small_tenant}", SMALL_TENANT_USER.display_name, label="small")
    yield _get(f"/tenants/{DOMAIN}", RESIDENT.display_name, has_next_page=True, label="residents")
    yield _get(f"/customers/{RESIDENT.aor}", "Desk phone", label="resident")
    yield _get("/carriers", "prefixes")
    yield _get("/carriers/north", "prefixes")
    yield _get(f"/call?id={FAILED_CALL_ID}", "403 Forbidden", label="failed")
    yield _get(f"/call/pcap?id={FAILED_CALL_ID}", "403 Forbidden")


def _list_shared_pages() -> Iterator[Request]:
    user, tenant = f"/customers/{USER.aor}", f"/tenants/{LARGE_TENANT}"
    yield _get_as_tenant("/", "Calls")
    yield _get_as_tenant("/customers", "/customers/", has_next_page=True)
    yield _get_as_tenant(user, "Desk phone")
    yield _get_as_tenant(f"{user}/history", "/call?id=")
    yield _get_as_tenant(f"{user}/changes", "Added customer")
    yield _get_as_tenant(tenant, make_user(0).display_name, has_next_page=True)
    yield _get_as_tenant(f"{tenant}/history", "/call?id=", has_next_page=True)
    yield _get_as_tenant(f"{tenant}/changes", "Added customer", has_next_page=True)
    yield _get_as_tenant("/changes", "Added customer", has_next_page=True)
    yield _get_as_tenant("/calls", "/call?id=live")
    yield _get_as_tenant(f"/call?id={name_call(CALL, is_live=True)}", USER.aor, label="in progress")
    yield _get_as_tenant(f"/call?id={name_call(CALL)}", USER.aor, label="ended")


def _list_searches() -> Iterator[Request]:
    def search(label: str, text: str, expected: str, account: str = TENANT) -> Request:
        return _get(f"/search?{urlencode({'q': text})}", expected, account=account, label=label)

    national = f"({USER.number[2:5]}) {USER.number[5:8]}-{USER.number[8:]}"
    yield search("part of a name", "kowal", "Kowalski")
    yield search("two words", "müller josé", "José Müller")
    yield search("tenant and extension", f"acme {USER.extension}", USER.aor)
    yield search("extension", USER.extension, USER.aor)
    yield search("extension of many tenants", SMALL_TENANT_USER.extension, SMALL_TENANT_USER.aor, PROVIDER)
    yield search("number", national, USER.aor)
    yield search("last digits", USER.number[-7:], USER.aor)
    yield search("Call-ID", name_call(CALL), USER.aor)
    yield search("outside number", name_outside_number(7 * CALL), "/call?id=", PROVIDER)
    yield search("IP address", "198.51.100.7", "/call?id=", PROVIDER)
    yield search("unknown name", "zyxwv", "zyxwv")
    yield search("unknown number", "(415) 999-8877", "999-8877")
    yield search("unknown digits", "9999", "9999")


def _list_cdr_pages() -> Iterator[Request]:
    month = f"month={time.strftime('%Y-%m')}"
    for kind, account in (("customer", USER.aor), ("tenant", LARGE_TENANT)):
        listed, downloaded = f"/cdrs/{account}/list?{month}", f"/cdrs/{account}/download?{month}"
        yield _get_as_tenant(f"/{kind}s/{account}/cdrs", "data-load")
        yield _get_as_tenant(listed, "<table", has_next_page=kind == "tenant", label=kind)
        yield _get_as_tenant(f"{listed}&number={USER.number[1:]}", "<table", label=f"a {kind}'s number")
        yield _get(f"{listed}&total=on", "answered", baseline=UNPACKED_CDRS, label=f"a {kind}'s total")
        yield _get(f"{downloaded}&format=csv", USER.number[1:], baseline=UNPACKED_CDRS, label=kind)


def _post(url: str, expected: str, fields: dict[str, Any] | None = None, **more: Any) -> Request:
    return Request("POST", url, expected, {"back": "/".join(url.split("/")[:3])} | (fields or {}), **more)


def _change_setting(round_number: int) -> dict[str, Any]:
    return {"shown.settings.ring_seconds": "[]", "settings.ring_seconds": 40 + round_number % 80}


def _list_customer_forms(round_number: int) -> Steps:
    user, number = f"/customers/form@{LARGE_TENANT}", "+13125550103"
    return (
        _post("/customers/add", "is added", {"id": "form", "domain": LARGE_TENANT}),
        _post(f"{user}/edit", "are saved", {"display_name": "Ann"}),
        _post(f"{user}/settings", "are saved", _change_setting(round_number)),
        _post(f"{user}/password", "password is set"),
        _post(f"{user}/numbers", "now reach", {"id": number}),
        _post(f"{user}/numbers/present", "now show", {"number": number}),
        _post(f"{user}/numbers/remove", "is removed", {"alias": f"{number}@{LARGE_TENANT}"}),
        _post(f"{user}/suspend", "is suspended", {"end_calls": "on"}),
        _post(f"{user}/resume", "can call again"),
        _post(f"{user}/remove", "is removed"),
    )


def _list_tenant_forms(round_number: int) -> Steps:
    tenant = "/tenants/form.example"
    return (
        _post("/tenants/add", "is added", {"id": "form.example"}),
        _post(f"{tenant}/edit", "are saved", {"name": "Firm"}),
        _post(f"/tenants/{LARGE_TENANT}/settings", "are saved", _change_setting(round_number)),
        _post(f"{tenant}/suspend", "are suspended"),
        _post(f"{tenant}/resume", "can register"),
        _post(f"{tenant}/remove", "is removed"),
    )


def _list_carrier_forms() -> Steps:
    return (
        _post("/carriers/add", "form is", {"id": "form", "address": "sip:127.0.0.9", "back": "/carriers"}),
        _post("/carriers/form/edit", "are saved", {"address": "sip:127.0.0.9", "calls": 30}),
        _post("/carriers/form/disable", "is disabled"),
        _post("/carriers/form/enable", "is enabled"),
        _post("/carriers/form/rates", "is imported", file="rates.csv", baseline=STORED_RATES),
        _post("/carriers/form/rates/remove", "is removed"),
        _post("/carriers/form/remove", "is removed"),
    )
