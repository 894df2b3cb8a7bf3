"""The console in Chromium: each page for each role, accessibility, and all that depends on a browser."""

from __future__ import annotations

import shutil
import threading
import time
from datetime import datetime
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from zoneinfo import ZoneInfo

import pytest

from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import hang_up
from tests.e2e.accessibility import find_violations
from tests.e2e.page_viewer import TIMEOUT_S, Viewer
from tests.support.servers.console_site import (
    ACME,
    GLOBEX,
    OUTSIDE,
    PASSWORD,
    RECEPTION,
    RESIDENT,
    RIVAL,
    ROLES,
    TokenClient,
    console_site,
)
from workers.control.console.visit import PAGES

pytestmark = [
    pytest.mark.ours,
    pytest.mark.skipif(not (shutil.which("chromium") and shutil.which("npm")), reason="needs chromium and npm"),
]
import_module("workers.control.console.pages")

MARKUP = "\"'><img src=x onerror=alert(1)><script>alert(2)</script>"
TIME_ZONE = "Asia/Kathmandu"  # UTC+5:45
LIGHT_DESK, DARK_DESK = (1_280, 900, "light"), (1_280, 900, "dark")
LIGHT_PHONE, DARK_PHONE = (320, 700, "light"), (320, 700, "dark")
# The administrator's pages have every control, so they are checked in both schemes and at both widths.
SCREENS = {
    "admin": [LIGHT_DESK, DARK_PHONE],
    "support": [LIGHT_PHONE],
    "viewer": [DARK_DESK],
    "acme-admin": [DARK_PHONE],
    "acme-portal": [LIGHT_DESK],
}
# These are no pages of their own. By path template: the page that loads the part, or that links to the file.
PARTS = {"/costs": "/carriers", "/cdrs/{account}/list": "/customers/{account}/cdrs"}
DOWNLOADS = {"/call/pcap": "/call", "/cdrs/{account}/download": "/customers/{account}/cdrs"}
PROVIDERS_PAGES = {"/phones", "/carriers", "/carriers/{name}", "/costs", "/call/pcap"}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A node with something in each list, and with markup wherever the network or a customer can write."""
    with console_site(tmp_path_factory.mktemp("console")) as site:
        for user in (RESIDENT, RECEPTION, RIVAL):
            assert site.register(user, headers=f"User-Agent: {MARKUP}\r\n") == 200
        phones, put = site.phones, site.api.request_and_assert_status
        put(200, "PUT", f"users/{RECEPTION}", {"display_name": MARKUP, "settings": {"call_limit": 5}})
        put(200, "PUT", f"tenants/{ACME}", {"settings": {"reject_anonymous": True}})
        site.failed_calls = {
            user: site.fail(phones[user], site.dial(user, OUTSIDE), site.carrier, 403, MARKUP)
            for user in (RECEPTION, RIVAL)
        }
        call = site.answer(phones[RECEPTION], site.dial(RECEPTION, OUTSIDE), site.carrier)
        hang_up(phones[RECEPTION], phones[RECEPTION], site.carrier, call)
        site.live_call = site.answer(phones[RECEPTION], site.dial(RECEPTION, OUTSIDE), site.carrier)[2].get("call-id")
        put(201, "PUT", "gateways/south", {"address": "127.0.0.51", "priority": 9, "probe": "never"})
        wait_for(lambda: len(site.api.request("GET", f"cdrs?tenant={ACME}").body["items"]) == 2)
        wait_for(lambda: site.api.request("GET", f"calls/{site.failed_calls[RECEPTION]}").body["messages"])
        site.origin = f"http://127.0.0.1:{site.port}"
        yield site


@pytest.fixture(scope="module")
def chromium(tmp_path_factory):
    with Viewer(tmp_path_factory.mktemp("chromium")) as viewer:
        viewer.send_command("Emulation.setTimezoneOverride", timezoneId=TIME_ZONE)
        viewer.send_command("Emulation.setLocaleOverride", locale="en-GB")
        yield viewer


@pytest.fixture
def viewer(chromium):
    """The browser without a session. A test fails on any script error or CSP violation, and on any `alert()`."""
    chromium.open("about:blank")
    chromium.send_command("Network.clearBrowserCookies")
    chromium.emulate(*LIGHT_DESK)
    chromium.errors, chromium.questions, chromium.confirms = [], [], True
    yield chromium
    chromium.evaluate("0")  # receives the last events
    assert (chromium.errors, chromium.questions) == ([], [])


def submit(viewer, text=""):
    viewer.type(text)
    with viewer.navigation():
        viewer.press("Enter")


def log_in(viewer, site, role, path="/", password=PASSWORD):
    viewer.open(site.origin + path)
    wait_for(lambda: viewer.evaluate("document.activeElement.name") == "name", TIMEOUT_S)
    viewer.type(role)
    viewer.press("Tab")
    submit(viewer, password)


def build_url(site, template, user=RECEPTION):
    domain = user.partition("@")[2]
    account = domain if template.startswith("/tenants") else user
    path = template.format(user=user, domain=domain, account=account, name="south")
    return f"{site.origin}{path}?id={site.failed_calls[user]}&month={time.strftime('%Y-%m')}&q=312555"


def load_parts(viewer):
    """Wait for the parts that the page fetches, and return their statuses by path."""
    fetched = """Object.fromEntries(performance.getEntriesByType("resource")
        .filter((x) => x.initiatorType == "fetch").map((x) => [new URL(x.name).pathname, x.responseStatus]))"""
    wait_for(lambda: not viewer.evaluate("document.querySelector('[data-load]:not(:has(*))') != null"), TIMEOUT_S)
    return viewer.evaluate(fetched)


def audit(viewer, screens):
    """Return the violations on each screen, with all sections expanded."""
    # A hidden page is not updated, so axe-core's elements stay in place.
    viewer.evaluate("Object.defineProperty(document, 'hidden', {value: true, configurable: true}), 0")
    viewer.evaluate("document.querySelectorAll('details').forEach((x) => (x.open = true))")
    path, violations = viewer.evaluate("location.pathname"), []
    for screen in screens:
        viewer.emulate(*screen)
        violations += [f"{path} {screen} {each}" for each in find_violations(viewer)]
    return violations


def audit_new_markup(viewer, screens, outlines):
    """Audit the page and each of its dialogs, except those with the same kinds of element as an earlier one."""
    list_outlines = """["main", ...[...document.querySelectorAll("dialog")].map((x) => x.id)].map((name) => {
        const root = name == "main" ? document.body : document.getElementById(name);
        const describe = (x) => x == root ? "" : describe(x.parentNode) + [x.tagName, x.classList, x.name, x.disabled];
        const elements = [...root.querySelectorAll("*")].filter((x) => name != "main" || !x.closest("dialog"));
        return [name, [...new Set(elements.map(describe))].sort().join()];
    })"""
    violations = []
    for name, outline in viewer.evaluate(list_outlines):
        if name != "main":
            viewer.click(f"[data-opens={name}]")
            assert viewer.evaluate("document.activeElement.closest('dialog[open]')?.id") == name
        if outline not in outlines:
            outlines.add(outline)
            violations += audit(viewer, screens)
        viewer.press("Escape")
    return violations


def download(viewer, selector):
    viewer.click(selector)
    (file,) = wait_for(lambda: [x for x in viewer.directory.iterdir() if x.suffix in (".pcap", ".xlsx")], TIMEOUT_S)
    content = wait_for(file.read_bytes)
    file.unlink()
    return content


@pytest.fixture(scope="module")
def outlines():
    """The markup that is already audited. Most is the same for several roles, and an audit takes long."""
    return set()


@pytest.mark.parametrize("role", ROLES)
def test_role_reaches_its_pages_and_all_are_accessible(site, viewer, role, outlines):
    screens, reached, violations = SCREENS[role], set(), []
    log_in(viewer, site, role)
    for template in sorted(PAGES.keys() - PARTS.keys() - DOWNLOADS.keys()):
        viewer.open(build_url(site, template))
        if viewer.status != 200:
            assert viewer.status in (403, 404), template
            continue
        parts = load_parts(viewer)
        assert set(parts.values()) <= {200}, template
        reached |= {template} | {x for x in PARTS if x.format(account=RECEPTION) in parts}
        assert viewer.evaluate("document.querySelectorAll('main img, body script').length") == 0, template
        violations += audit_new_markup(viewer, screens, outlines)
        for file in (x for x, page in DOWNLOADS.items() if page == template):
            link = f"a[href^='{file.format(account=RECEPTION)}']"
            if viewer.call("(x) => document.querySelector(x) != null", link):
                assert download(viewer, link)[:2] in (b"PK", b"\xd4\xc3")
                reached.add(file)
    assert not violations, "\n".join(violations)
    assert reached == PAGES.keys() - (PROVIDERS_PAGES if ROLES[role][1] else set())


def test_login_error_and_result_pages_are_accessible(site, viewer):
    screens = SCREENS["admin"]
    log_in(viewer, site, "nobody", password="mistyped")
    assert viewer.evaluate("document.querySelector('[role=alert]').innerText")
    violations = audit(viewer, screens)
    log_in(viewer, site, "admin", f"/customers/nobody@{ACME}")
    assert (viewer.status, viewer.evaluate("document.title")) == (404, "Not found · sipherd")
    violations += audit(viewer, screens)
    for path in (f"/call?id={site.live_call}", f"/search?q={OUTSIDE[2:]}", "/carriers/north", f"/customers/102@{ACME}"):
        viewer.open(site.origin + path)
        assert (viewer.status, set(load_parts(viewer).values()) <= {200}) == (200, True)
        violations += audit(viewer, [DARK_PHONE])
    viewer.click("[data-opens=add-number]")
    submit(viewer, "no number!")
    focused = "[document.activeElement.ariaInvalid, document.activeElement.value, !!document.querySelector(':modal')]"
    assert viewer.evaluate(focused) == ["true", "no number!", True]
    violations += audit(viewer, screens)
    viewer.press("Escape")
    viewer.click("[data-opens=password]")
    submit(viewer)
    assert site.register(f"102@{ACME}", viewer.evaluate("document.querySelector('.secret').innerText")) == 200
    violations += audit(viewer, screens)
    assert not violations, "\n".join(violations)


def test_planted_faults_are_found(site, viewer):
    log_in(viewer, site, "viewer", "/calls")
    viewer.evaluate("""
        const planted = document.querySelector("main").appendChild(document.createElement("div"));
        planted.innerHTML = "<input><p>Pale text</p><script></script><a onclick='alert(1)'></a>";
        Object.assign(planted.style, {color: "#ddd", width: "400px"});
        planted.lastChild.click();
        setTimeout(() => plantedError());
    """)
    rules = {each.partition(") ")[2].partition(":")[0] for each in audit(viewer, [LIGHT_PHONE])}
    assert rules == {"label", "color-contrast", "horizontal-scrolling"}
    csp_violation, exception = viewer.errors
    assert ("Content Security Policy" in csp_violation, "plantedError" in exception) == (True, True)
    viewer.errors.clear()


@pytest.mark.parametrize("role", [name for name, (_, tenant) in ROLES.items() if tenant])
def test_no_url_leads_to_another_tenant(site, viewer, role):
    log_in(viewer, site, role, f"/tenants/{GLOBEX}")
    assert (viewer.status, "Globex Freight" in viewer.text) == (404, False)
    fetch_all = """(urls) => Promise.all(urls.map(async (url) => {
        const response = await fetch(url);
        return [url, response.status, /dispatch|freight|555.?0121|555.?0142/i.test(await response.text())];
    }))"""
    urls = [build_url(site, x, RIVAL) for x in PAGES if "{" in x or x.startswith("/call/") or x == "/call"]
    assert [x for url in urls for x in viewer.call(fetch_all, [url]) if x[1] not in (403, 404) or x[2]] == []
    assert viewer.call(fetch_all, [build_url(site, "/call")])[0][1:] == [200, True]


def test_markup_is_shown_as_text(site, viewer):
    log_in(viewer, site, "support", f"/customers/{RECEPTION}")
    assert viewer.evaluate("document.title") == f"{MARKUP} · sipherd"
    texts = viewer.evaluate("['h1', '#phones', '#calls'].map((x) => document.querySelector(x).innerText)")
    assert [MARKUP in each for each in texts[:2]] + ["<script>" in texts[2]] == [True] * 3
    assert viewer.evaluate("document.querySelector('[name=display_name]').value") == MARKUP
    viewer.press("/")
    submit(viewer, MARKUP[::-1] + "<b>")
    assert viewer.evaluate("document.querySelector('[name=q]').value") == MARKUP[::-1] + "<b>"


def tab_to(viewer, label):
    """Press Tab until the control with that label has the focus, which must be visible at each stop."""
    describe = """(() => {
        const control = document.activeElement;
        return [(control.labels?.[0] ?? control).innerText.trim(), getComputedStyle(control).outlineStyle];
    })()"""
    for _ in range(60):
        viewer.press("Tab")
        text, outline = viewer.evaluate(describe)
        assert outline != "none", text
        if text.startswith(label):
            return
    pytest.fail(f"Tab does not reach {label}")


def test_ticket_is_done_by_keyboard_alone(site, viewer):
    log_in(viewer, site, "support")
    viewer.press("/")
    submit(viewer, "(312) 555-0100")
    tab_to(viewer, "Edit")
    viewer.press("Enter")
    viewer.press("Escape")
    assert viewer.evaluate("document.activeElement.innerText") == "Edit"
    viewer.press("Enter")
    viewer.send_command("Input.dispatchKeyEvent", type="keyDown", commands=["selectAll"])
    for key in "1/2":  # in a field, the slash is no shortcut
        viewer.press(key)
    submit(viewer, " Oak Street")
    tab_to(viewer, "Forward all calls")
    submit(viewer, "202 555 0142")
    assert "Calls are forwarded to" in viewer.text
    user = site.api.request("GET", f"users/{RESIDENT}").body
    assert (user["display_name"], user["settings"]) == ("1/2 Oak Street", {"forward_always": OUTSIDE})
    with viewer.navigation():
        viewer.send_command("Page.reload")
    assert (viewer.status, viewer.evaluate("document.querySelector('[role=status]')")) == (200, None)
    tab_to(viewer, "Log out")
    submit(viewer)
    viewer.open(f"{site.origin}/calls")
    assert viewer.evaluate("document.title") == "Log in · sipherd"


def assert_local_times(viewer, selector):
    times = viewer.call("(x) => [...document.querySelectorAll(x)].map((y) => [y.dateTime, y.innerText])", selector)
    assert times
    for moment, text in times:
        assert text.endswith(f"{datetime.fromisoformat(moment).astimezone(ZoneInfo(TIME_ZONE)):%-H:%M}")


def test_times_are_in_the_browser_s_zone(site, viewer):
    log_in(viewer, site, "viewer", f"/customers/{RECEPTION}")
    assert_local_times(viewer, "time")
    viewer.open(f"{site.origin}/customers/{RECEPTION}/cdrs")
    load_parts(viewer)
    assert_local_times(viewer, "[data-load] time")


def test_page_reports_a_lost_connection_and_then_shows_a_new_call(site, viewer):
    log_in(viewer, site, "support", f"/customers/{RIVAL}")
    viewer.press("/")
    viewer.type("half typed")
    viewer.send_command("Network.enable")
    viewer.send_command("Network.setBlockedURLs", urls=["*"])
    try:
        viewer.wait_for_text("No update from this node since")
        violations = find_violations(viewer)
        call = site.answer(site.phones[RIVAL], site.dial(RIVAL, OUTSIDE), site.carrier)
    finally:
        viewer.send_command("Network.disable")
    viewer.wait_for_text("Talking since")
    assert (violations, "No update" in viewer.text) == ([], False)
    assert viewer.evaluate("document.activeElement.value") == "half typed"
    assert_local_times(viewer, "#calls time")
    hang_up(site.phones[RIVAL], site.phones[RIVAL], site.carrier, call)


def test_call_s_page_follows_the_end_of_the_call(site, viewer):
    phone = site.phones[RIVAL]
    calls = [site.answer(phone, site.dial(RIVAL, OUTSIDE), site.carrier) for _ in range(2)]
    log_in(viewer, site, "support", f"/call?id={calls[0][2].get('call-id')}")
    hang_up(phone, phone, site.carrier, calls[0])
    viewer.wait_for_text("Billed to")
    assert ("have been talking" in viewer.text, viewer.evaluate("!!document.querySelector('main form')")) == (
        False,
    ) * 2
    viewer.open(f"{site.origin}/call?id={(call_id := calls[1][2].get('call-id'))}")
    viewer.confirms = False
    viewer.click("main button")
    assert site.api.request("GET", f"calls/{call_id}").body["active"]
    viewer.confirms = True
    with viewer.navigation():
        viewer.click("main button")
    assert viewer.questions == ["End the call to +1 202-555-0142?"] * 2
    viewer.questions.clear()
    assert (viewer.status, "The call has just ended." in viewer.text) == (200, True)
    assert TokenClient(site.port, "acme-admin").request("GET", f"calls/{call_id}").status == 404
    for party in (phone, site.carrier):
        party.respond(party.expect(method="BYE"), 200, "OK")
    viewer.wait_for_text("Billed to")


def test_upload_is_previewed_and_then_imported(site, viewer, tmp_path):
    (bad := tmp_path / "bad.csv").write_text(f"name,{MARKUP}\n201,x\n")
    (good := tmp_path / "good.csv").write_text("username,password\n201,secret-201\n202,secret-202\n")
    log_in(viewer, site, "support", f"/tenants/{GLOBEX}")
    viewer.click("[data-opens=import]")
    for file, outcome in ((bad, "cannot be imported"), (good, "2 added")):
        viewer.choose_file("#import [type=file]", file)
        assert viewer.evaluate("document.querySelector('#import output').innerText") == ""
        viewer.click("#import [name=preview]")
        viewer.wait_for_text(outcome)
        assert audit(viewer, SCREENS["admin"]) == []
    assert site.api.request("GET", f"users/201@{GLOBEX}").status == 404
    with viewer.navigation():
        viewer.click("#import output button")
    assert "2 added" in viewer.evaluate("document.querySelector('[role=status]').innerText")
    assert site.register(f"201@{GLOBEX}", "secret-201") == 200


@pytest.fixture
def other_origin(tmp_path):
    """An empty page on another port of the console's host, so the browser sends the session's cookie from there."""
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


def test_page_from_another_origin_can_neither_read_nor_submit(site, viewer, other_origin):
    url = f"{site.origin}/customers/{RECEPTION}"
    log_in(viewer, site, "admin")
    csrf = viewer.evaluate("document.querySelector('[name=csrf]').value")
    viewer.open(other_origin)
    read = "(url) => fetch(url, {credentials: 'include'}).then((x) => x.text(), () => 'blocked')"
    assert viewer.call(read, url) == "blocked"
    viewer.call("(src) => document.body.append(Object.assign(document.createElement('iframe'), {src}))", url)
    wait_for(lambda: viewer.text and "frame-ancestors" in str(viewer.errors))
    viewer.errors.clear()
    form = f"<form method=post action='{url}/suspend'><input name=csrf value='{csrf}'><button>Win</button></form>"
    viewer.call("(html) => (document.body.innerHTML = html)", form)
    with viewer.navigation():
        viewer.click("button")
    assert (viewer.status, "only from this server's own console" in viewer.text) == (403, True)
    assert site.api.request("GET", f"users/{RECEPTION}").body["suspended"] is False
    assert audit(viewer, SCREENS["admin"]) == []
