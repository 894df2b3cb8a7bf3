"""The cases of the REST API, on a single node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any, Final

from loadtests.speed.interfaces.cases import CALL, UNPACKED_CDRS, USER, Request, Steps, with_sqlite, with_sqlite_import
from loadtests.speed.interfaces.commands import STORED_RATES
from loadtests.speed.interfaces.population import (
    FAILED_CALL_ID,
    LARGE_TENANT,
    ROUTE_GATEWAYS,
    make_user,
    name_call,
    name_prefix,
)
from workers.control.web.exchange import API_PATH

_BATCH_SIZE: Final = 100
ROUTE: Final = {"rules": [{"gateways": [{"name": ROUTE_GATEWAYS[0]}]}]}
STORED_USERS: Final = with_sqlite_import(
    "tenant-users.csv",
    "INSERT INTO subscriber (username, domain, ha1) SELECT username, '', hex(sha3(password)) FROM file",
)


def api(method: str, path: str, expected: str = "", fields: dict[str, Any] | None = None, **more: Any) -> Request:
    """Return a request for a path of the API."""
    return Request(method, f"{API_PATH}/{path}", expected, fields, **more)


def list_routes(round_number: int) -> Iterator[Steps]:
    """Yield the cases, with the changes last."""
    for request in (*_list_queries(), *_list_cdr_queries()):
        yield (request,)
    yield list_record_steps("users", "new{}@" + LARGE_TENANT, {"password": "secret"})
    yield list_record_steps("aliases", "new{}@" + LARGE_TENANT, {"user": USER.aor})
    yield list_record_steps("tenants", "new{}.example", {"name": "Firm"})
    yield list_record_steps("domains", "new{}.example", {"attrs": "new"})
    yield list_record_steps("addresses", "1{}", {"addresses": [{"ip": "127.0.0.78"}]})
    yield list_record_steps("gateways", "new{}", {"address": "sip:127.0.0.9"})
    yield list_record_steps("routes", "0/1212{}", ROUTE)
    yield (api("PUT", f"users/{USER.aor}", "ring_seconds", _build_setting(round_number), label="a setting"),)
    yield api("POST", "carriers/east/disable"), api("POST", "carriers/east/enable")
    yield (api("DELETE", f"spending/{make_user(round_number).aor}"),)
    yield (api("DELETE", f"calls/{name_call(round_number, is_live=True)}"),)
    yield (
        api("POST", "carriers/east/rates", "added", file="rates.csv", baseline=STORED_RATES),
        api("DELETE", "carriers/east/rates"),
    )
    tenant = f"tenants/{LARGE_TENANT}"
    yield (api("POST", f"{tenant}/users/import", '"unchanged":0', file="portal-users.csv", baseline=STORED_USERS),)
    yield (api("POST", f"{tenant}/aliases/import", '"unchanged":0', file="tenant-numbers.csv"),)
    yield (
        api("PUT", f"users/{make_user(5).aor}", "ring_seconds", _build_setting(round_number), label="before a reset"),
        api("DELETE", f"{tenant}/users/settings/ring_seconds", "changed"),
    )


def _build_setting(round_number: int) -> dict[str, Any]:
    return {"settings": {"ring_seconds": 5 + round_number % 20}}


def list_record_steps(resource: str, id_template: str, fields: dict[str, Any]) -> Steps:
    """Return the requests that add, read and remove one record, and then many."""
    one, *many = (id_template.format(index) for index in range(1 + _BATCH_SIZE))
    return (
        api("PUT", f"{resource}/{one}", one, fields),
        api("GET", f"{resource}/{one}", one),
        api("GET", resource, '"id"'),
        api("DELETE", f"{resource}/{one}"),
        api("PATCH", resource, "", {"put": [{"id": each, **fields} for each in many]}, label=f"add {_BATCH_SIZE}"),
        api("PATCH", resource, "", {"delete": many}, label=f"remove {_BATCH_SIZE}"),
    )


def _list_queries() -> Iterator[Request]:
    for path, expected in (
        ("openapi.json", "paths"),
        ("overview", "failures"),
        ("phones", "Desk phone"),
        ("carriers", "north"),
        ("carriers/north", "prefix_count"),
        ("search?q=kowal", "Kowalski"),
        ("customers", "display_name"),
        (f"users/{USER.aor}/state", "Desk phone"),
        (f"users/{USER.aor}/history", "call_id"),
        (f"tenants/{LARGE_TENANT}/state", "user_count"),
        (f"tenants/{LARGE_TENANT}/history", "call_id"),
        ("history?q=north", "call_id"),
        ("calls", "live"),
        (f"calls/{name_call(CALL, is_live=True)}", USER.aor),
        (f"calls/{FAILED_CALL_ID}/pcap", "403 Forbidden"),
        ("changes", "add user"),
    ):
        yield api("GET", path, expected)
    page = with_sqlite("SELECT * FROM dr_rules WHERE prefix > '5' ORDER BY prefix LIMIT 100")
    yield api("GET", "routes?after=0/5", '"0/5', baseline=page, label="a later page")
    yield api("GET", f"routes/0/{name_prefix(1)}", ROUTE_GATEWAYS[0], label="of the deck")


def _list_cdr_queries() -> Iterator[Request]:
    month = f"from={time.strftime('%Y-%m')}-01"
    yield api("GET", f"cdrs?user={USER.aor}&{month}", "duration")
    yield api("GET", f"cdrs/totals?tenant={LARGE_TENANT}&{month}", "answered", baseline=UNPACKED_CDRS)
    yield api("GET", f"cdrs/export?tenant={LARGE_TENANT}&{month}&format=csv", USER.number, baseline=UNPACKED_CDRS)
