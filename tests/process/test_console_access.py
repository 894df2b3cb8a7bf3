"""Every page, form and REST route of a real server against every role, and against another tenant's names."""

from __future__ import annotations

import re
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from importlib import import_module
from itertools import product
from urllib.parse import quote

import pytest

from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import hang_up
from tests.support.servers.console_site import (
    ACME,
    GLOBEX,
    OUTSIDE,
    RECEPTION,
    RECEPTION_NUMBER,
    RESIDENT,
    RIVAL,
    RIVALS_NUMBER,
    ROLES,
    SALES,
    TokenClient,
    console_site,
)
from workers.control.api.operation_routes import OPERATIONS
from workers.control.console.visit import ACTIONS, PAGES

import_module("workers.control.console.pages")
SCRIPT = "<script>\u202e"
RIVALS_MOBILE, MONTH = "+12025550188", time.strftime("%Y-%m")
# What acme must never see: other customers, a withheld number, another tenant's forward, and the carrier.
FOREIGN = re.compile(r"(?i)globex|dispatch|oak street|555.?0100|555.?0188|north|127\.0\.0\.50")
TENANT_ROLES = [name for name, (_, tenant) in ROLES.items() if tenant]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Calls in each direction between the tenants, and markup wherever the network or a customer can write."""
    with console_site(tmp_path_factory.mktemp("access")) as site:
        for user in (RESIDENT, RECEPTION, RIVAL):
            assert site.register(user, headers=f"User-Agent: {SCRIPT}\r\n") == 200
        phones, put = site.phones, site.api.request_and_assert_status
        put(200, "PUT", f"users/102@{ACME}", {"display_name": SCRIPT})
        site.foreign_call = site.fail(phones[RIVAL], site.dial(RIVAL, OUTSIDE), site.carrier, 403, SCRIPT)
        site.fail(phones[RECEPTION], site.dial(RECEPTION, OUTSIDE), site.carrier, 403, "north says no")
        site.fail(phones[RECEPTION], site.dial(RECEPTION, quote(SCRIPT)))
        for caller, headers in ((RESIDENT, "Privacy: id\r\n"), (RIVAL, "")):
            call = site.answer(phones[caller], site.dial(caller, RECEPTION_NUMBER, headers), phones[RECEPTION])
            hang_up(phones[caller], phones[caller], phones[RECEPTION], call)
        put(200, "PUT", f"users/{RIVAL}", {"settings": {"forward_always": RIVALS_MOBILE}})
        site.fail(phones[RECEPTION], site.dial(RECEPTION, RIVALS_NUMBER), site.carrier, 404, "Not Found")
        site.answer(phones[RECEPTION], site.dial(RECEPTION, RIVALS_NUMBER), site.carrier)
        site.answer(phones[RESIDENT], site.dial(RESIDENT, RECEPTION_NUMBER, "Privacy: id\r\n"), phones[RECEPTION])
        site.foreign_live_call = site.answer(phones[RIVAL], site.dial(RIVAL, OUTSIDE), site.carrier)[2].get("call-id")
        wait_for(lambda: len(site.api.request("GET", f"cdrs?tenant={ACME}").body["items"]) >= 3)
        yield site


def read_state(site) -> tuple[object, ...]:
    with closing(sqlite3.connect(site.server.directory / "users.db")) as database:
        tables = [
            database.execute(f"SELECT * FROM {x}").fetchall()
            for x in ("subscriber", "dbaliases", "sipherd_tenants", "dr_gateways")
        ]
    return (
        *tables,
        site.api.request("GET", "calls").body["total"],
        site.api.request("GET", "carriers/north").body["state"],
    )


def crawl(staff) -> dict[str, object]:
    pages, pending = {}, ["/", "/search?q=101"]
    while pending:
        if (url := pending.pop()) not in pages and url.startswith("/"):
            pages[url] = staff.get(url)
            pending += pages[url].links
    return pages


@pytest.mark.parametrize("role", ["admin", "viewer", "acme-admin"])
def test_every_link_works_and_shows_text_as_text(site, role):
    pages = crawl(site.log_in(role))
    assert {url: page.status for url, page in pages.items() if page.status != 200} == {}
    shown = [page for page in pages.values() if page.tags]
    assert sum("<script>\\u202e" in page.text for page in shown) >= 4
    assert not [page.url for page in shown if b"<script>" in page.body or "\u202e" in page.body.decode()]
    if role == "admin":
        reached = {url.partition("?")[0] for url in pages}
        assert not [x for x in PAGES if not any(re.fullmatch(re.sub(r"\{\w+\}", "[^/]+", x), url) for url in reached)]
    if role == "viewer":
        assert {form.action for page in shown for form in page.forms} == {"/logout"}
    if role == "acme-admin":
        assert {url: found for url, x in pages.items() if (found := FOREIGN.findall(x.body.decode("latin-1")))} == {}
        assert "a withheld number called" in pages[f"/customers/{RECEPTION}/history"].text


def fill(template: str, user: str, call_id: str) -> Iterator[str]:
    """Yield the path with each name that its placeholders can take."""
    domain = user.partition("@")[2]
    values = {"user": [user], "domain": [domain], "account": [user, domain], "name": ["north"], "id": [call_id]}
    names = re.findall(r"\{(\w+)\}", template)
    for choice in product(*(values[name] for name in names)):
        yield template.format(**dict(zip(names, choice, strict=True)))


@pytest.mark.parametrize("role", TENANT_ROLES)
def test_no_page_or_route_shows_another_tenant(site, role):
    staff, api = site.log_in(role), TokenClient(site.port, role)
    for user, call_id in ((RIVAL, site.foreign_call), (RESIDENT, site.foreign_live_call)):
        for url in (x for template in PAGES for x in fill(template, user, call_id)):
            page = staff.get(f"{url}?id={call_id}&month={MONTH}")
            assert page.status in (403, 404) or not (FOREIGN.search(page.text) or "@" in url), url
        for path in (
            x
            for each in OPERATIONS
            if each.method == "GET" and "{" in each.path
            for x in fill(each.path, user, call_id)
        ):
            assert api.request("GET", path[1:]).status in (403, 404), path
    for text in (
        RIVAL,
        RIVALS_NUMBER,
        RESIDENT,
        "globex",
        "dispatch",
        "0121",
        "north",
        site.foreign_call,
        "127.0.0.50",
    ):
        assert api.request("GET", f"search?q={quote(text)}").body["items"] == [], text
        assert re.search("No customer has this name.*Try a part[^.]*. sipherd 1", staff.find(text).text), text
    lists = "users aliases tenants customers calls changes cdrs search?q=101 cdrs/totals?by=carrier cdrs/totals?by=user"
    for path in (*lists.split(), f"tenants/{ACME}/history", f"users/{RECEPTION}/state", f"tenants/{ACME}/state"):
        reply = api.request("GET", path)
        assert (reply.status, FOREIGN.findall(str(reply.body))) == (200, []), path
    filtered = f"users?tenant={GLOBEX} aliases?user={RIVAL} changes?account={RIVAL} cdrs?user={RIVAL}"
    filtered += f" customers?tenant={GLOBEX}"
    assert [api.request("GET", path).body["items"] for path in filtered.split()] == [[]] * 5
    closed = f"users/{RIVAL} aliases/{RIVALS_NUMBER}@{GLOBEX} tenants/{GLOBEX} domains gateways routes addresses"
    closed += " overview phones"
    closed += (
        f" history?q=101 carriers cdrs?internal=true cdrs?tenant={GLOBEX} changes?tenant={GLOBEX} calls?account={RIVAL}"
    )
    assert {api.request("GET", path).status for path in closed.split()} == {403, 404}


@pytest.mark.parametrize("role", ["viewer", *TENANT_ROLES])
def test_no_form_or_route_changes_what_a_role_may_not(site, role):
    staff, api, before = site.log_in(role), TokenClient(site.port, role), read_state(site)
    form = {
        "csrf": staff.csrf,
        "alias": f"{RIVALS_NUMBER}@{GLOBEX}",
        "display_name": "x",
        "name": "x",
        "address": "127.0.0.9",
    }
    form |= {"domain": GLOBEX, "shown.settings.voicemail": "x", "kind": "users"}
    file = b"username,password\n109,secret-109\n"
    for url in (x for template in ACTIONS for x in fill(template, RIVAL, "")):
        record_id = site.foreign_live_call if url == "/call/end" else "new"
        assert staff.post(url, [*form.items(), ("id", record_id)], file).status in (403, 404), url
    for each in (each for each in OPERATIONS if each.method != "GET"):
        for path in fill(each.path, RIVAL, site.foreign_live_call):
            assert api.request(each.method, path[1:], file).status in (403, 404), path
    writes = [
        ("PUT", f"users/{RIVAL}", {"suspended": True}),
        ("PUT", f"users/new@{GLOBEX}", {"password": "x"}),
        ("PUT", f"tenants/{GLOBEX}", {"name": "x"}),
        ("PUT", f"aliases/103@{ACME}", {"user": RIVAL}),
        ("PUT", f"aliases/{RIVALS_NUMBER}@{GLOBEX}", {"user": RECEPTION, "move": True}),
        ("PUT", f"users/{RECEPTION}", {"number": RIVALS_NUMBER, "force": True}),
        ("PUT", f"users/{RECEPTION}", {"addresses": ["127.0.0.50"]}),
        ("PUT", f"users/{RECEPTION}", {"contacts": ["sip:127.0.0.50"]}),
        ("PUT", "gateways/new", {"address": "127.0.0.9"}),
        ("PATCH", "users", {"put": [{"id": f"103@{ACME}", "password": "x"}], "delete": [RIVAL]}),
        ("DELETE", f"users/{RIVAL}?erase=true", None),
        ("DELETE", f"aliases/{RIVALS_NUMBER}@{GLOBEX}", None),
        ("DELETE", f"tenants/{ACME}", None),
        ("PUT", f"calls/{site.foreign_live_call}/recording", {"paused": True}),
    ]
    assert [each for each in writes if api.request(*each).status not in (403, 404)] == []
    assert read_state(site) == before


def test_support_changes_customers_but_not_the_server(site):
    staff, api, before = site.log_in("support"), TokenClient(site.port, "support"), read_state(site)
    for url in (x for template in ACTIONS if template.startswith("/carriers") for x in fill(template, RIVAL, "")):
        fields = [("csrf", staff.csrf), ("id", "new"), ("address", "127.0.0.9")]
        assert staff.post(url, fields, b"prefix,rate\n1,1\n").status in (403, 404), url
    writes = [
        ("PUT", "gateways/new", {"address": "127.0.0.9"}),
        ("PUT", "domains/x.example", {}),
        ("POST", "carriers/north/disable"),
    ]
    assert [api.request(*each).status for each in writes] == [403] * 3
    assert read_state(site) == before
    assert api.request("PUT", f"users/{SALES}", {"settings": {"daily_cents": 1}}).status == 200


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (f"users/{RECEPTION}", {"settings": {"daily_cents": 900_000}}),
        (f"users/{RECEPTION}", {"settings": {"allowed": ["premium"]}}),
        (f"users/102@{ACME}", {"settings": {"barred": ["mobile"]}}),
        (f"users/{SALES}", {"suspended": True}),
        (f"tenants/{ACME}", {"settings": {"call_limit": 99}}),
        (f"tenants/{ACME}", {"number": "+13125550119"}),
        (f"users/102@{ACME}", {"number": "+13125550118"}),
        (f"users/102@{ACME}", {"pbx": True}),
        (f"users/3125550117@{ACME}", {"password": "x"}),
        (f"aliases/+13125550116@{ACME}", {"user": RECEPTION}),
        (f"aliases/+131255509*@{ACME}", {"user": RECEPTION}),
    ],
)
def test_only_full_access_to_a_tenant_changes_what_the_provider_sells(site, path, body):
    statuses = [
        TokenClient(site.port, role).request("PUT", path, body).status for role in ("acme-admin", "acme-portal")
    ]
    assert statuses in ([403, 200], [403, 201])


def test_tenant_s_own_staff_neither_see_costs_nor_end_a_suspension(site):
    user = f"120@{ACME}"
    site.api.request_and_assert_status(201, "PUT", f"users/{user}", {"password": "x", "suspended": True})
    for role, is_permitted in (("acme-admin", False), ("acme-portal", True)):
        api = TokenClient(site.port, role)
        states = [api.request("GET", f"{x}/state").body["spending"] for x in (f"users/{user}", f"tenants/{ACME}")]
        assert [*map(bool, (*states, api.request("GET", "customers").body["items"][0]["spent"]))] == [is_permitted] * 3
        writes = [("PUT", f"users/{user}", {"suspended": False}), ("DELETE", f"users/{user}")]
        assert [api.request(*each).status for each in writes] == ([200, 204] if is_permitted else [403, 403])


def test_tenant_s_own_staff_manage_extensions_and_learn_nothing_of_a_taken_number(site):
    staff = site.log_in("acme-admin")
    assert TokenClient(site.port, "acme-admin").request("DELETE", f"users/{RECEPTION}").status == 403
    page = staff.submit("/", "/customers/add", id="110", display_name="Desk")
    assert "are forwarded to 101" in staff.submit(page.url, "/settings", {"settings.forward_always": "101"}).text
    assert "settings.daily_cents" not in staff.get(page.url).forms[1].names
    reply = TokenClient(site.port, "acme-portal").request("PUT", f"aliases/{RIVALS_NUMBER}@{ACME}", {"user": RECEPTION})
    assert (reply.status, "belongs to another customer" in reply.body["detail"]) == (409, True)
    assert not FOREIGN.search(str(reply.body))
