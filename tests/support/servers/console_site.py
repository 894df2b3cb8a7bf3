"""A real node with the service, two businesses and an account for each role, and a client that uses its forms."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from html.parser import HTMLParser
from http.client import HTTPConnection
from http.cookies import SimpleCookie
from pathlib import Path
from urllib.parse import urlencode

from loadtests.machine.ports import find_free_port
from loadtests.nodes.api_client import ApiClient
from loadtests.nodes.servers import Sipherd, wait_for
from loadtests.phones.credentials import Credentials
from loadtests.phones.phone import SAMPLE_AUDIO_SDP, Phone
from tests.support.servers.forked_starts import forked_starts

HOME, ACME, GLOBEX = "example.com", "acme.example", "globex.example"
PASSWORD = "a password for tests"
# by name: the access level and the tenant
ROLES = {
    "admin": ("full", ""),
    "support": ("support", ""),
    "viewer": ("read-only", ""),
    "acme-admin": ("support", ACME),
    "acme-portal": ("full", ACME),
}
RESIDENT, RECEPTION, SALES, RIVAL = f"+13125550100@{HOME}", f"101@{ACME}", f"500@{ACME}", f"101@{GLOBEX}"
MAIN_NUMBER, RECEPTION_NUMBER, RIVALS_NUMBER, OUTSIDE = "+13125550110", "+13125550111", "+13125550121", "+12025550142"
TENANTS = {ACME: {"name": "Acme Hardware", "number": MAIN_NUMBER}, GLOBEX: {"name": "Globex Freight"}}
USERS = {
    RESIDENT: {"display_name": "Line, 12 Oak Street", "password": PASSWORD},
    RECEPTION: {"display_name": "Reception", "number": RECEPTION_NUMBER, "password": PASSWORD},
    f"102@{ACME}": {"display_name": "Öffice", "password": PASSWORD},
    SALES: {
        "display_name": "Sales",
        "number": MAIN_NUMBER,
        "no_password": True,
        "settings": {"members": ["101", "102"]},
    },
    RIVAL: {"display_name": "Dispatch", "number": RIVALS_NUMBER, "password": PASSWORD},
}


def build_settings(http_port: int, carrier_address: str, database: Path) -> str:
    accounts = ",\n".join(
        f'{{ name = "{name}", password = "{PASSWORD}", token = "token-{name}", access = "{access}"'
        + (f', tenant = "{tenant}" }}' if tenant else " }")
        for name, (access, tenant) in ROLES.items()
    )
    return f"""
[storage]
urls = ["sqlite:///{database}"]
[service]
country = "US"
numbers = ["+1312555"]
[dialog]
options_ping_interval = 3600  # the phones respond only when a test tells them to
[gateways.carriers]
probe = 0
[gateways.carriers.members]
north = {{ uri = "sip:{carrier_address}", calls = 30 }}
[control]
http = "127.0.0.1:{http_port}"
accounts = [{accounts}]
"""


@dataclass
class HtmlForm:
    action: str
    is_multipart: bool
    fields: list[tuple[str, str]] = field(default_factory=list)  # as a browser would submit them untouched
    names: set[str] = field(default_factory=set)  # of the controls that are not disabled


class Page(HTMLParser):
    """A response, with the text outside its dialogs, its links and its POST forms."""

    def __init__(self, status: int, headers: dict[str, str], body: bytes) -> None:
        super().__init__()
        self.status, self.headers, self.body = status, headers, body
        self.links: list[str] = []
        self.forms: list[HtmlForm] = []
        self.tags: set[str] = set()
        self.url = ""
        self._words: list[str] = []
        self._form: HtmlForm | None = None
        self._select = ""
        self._is_hidden = False
        if headers.get("Content-Type", "").startswith("text/html"):
            self.feed(body.decode())

    @property
    def text(self) -> str:
        return " ".join("".join(self._words).split())

    def handle_starttag(self, tag: str, attrs: list) -> None:
        values = dict(attrs)
        self.tags.add(tag)
        self._is_hidden |= tag == "title" or (tag == "dialog" and "data-failed" not in values)
        self._words.append("" if tag in ("a", "code", "time", "strong", "ins", "del") else " ")
        self.url = values.get("data-url", self.url)
        self.links += [values[name] for name in ("href", "data-load") if tag != "link" and name in values]
        if tag == "form" and values.get("method") == "post":
            self.forms.append(form := HtmlForm(values["action"], "enctype" in values))
            self._form = form
        elif self._form is not None and tag in ("input", "select") and "disabled" not in values:
            self._form.names.add(name := values["name"])
            self._select = name
            kind = values.get("type")
            if tag == "input" and kind != "file" and (kind != "checkbox" or "checked" in values):
                self._form.fields.append((name, values.get("value", "on" if kind == "checkbox" else "")))
        elif self._form is not None and tag == "option" and "selected" in values:
            self._form.fields.append((self._select, values["value"]))

    def handle_endtag(self, tag: str) -> None:
        self._is_hidden &= tag not in ("title", "dialog")
        self._form = None if tag == "form" else self._form

    def handle_data(self, data: str) -> None:
        self._words.append("" if self._is_hidden else data)


class Staff:
    """A logged-in member of staff without a browser."""

    def __init__(self, port: int, name: str, host: str = "127.0.0.1") -> None:
        self._address, self._cookies = (host, port), SimpleCookie()
        self.submit("/login", "/login", name=name, password=PASSWORD)
        self.csrf = dict(self.get("/calls").forms[0].fields)["csrf"]

    def request(self, method: str, url: str, body: bytes = b"", content_type: str = "") -> Page:
        headers = {"Cookie": "; ".join(f"{name}={each.value}" for name, each in self._cookies.items())}
        headers |= {"Content-Type": content_type, "Origin": "http://{}:{}".format(*self._address)} if body else {}
        with closing(HTTPConnection(*self._address, timeout=60)) as connection:
            connection.request(method, url, body or None, headers)
            response = connection.getresponse()
            for cookie in response.headers.get_all("Set-Cookie", []):
                self._cookies.load(cookie)
            page = Page(response.status, dict(response.headers), response.read())
        return self.get(page.headers["Location"]) if page.status in (302, 303) else page

    def get(self, url: str) -> Page:
        return self.request("GET", url)

    def find(self, text: str) -> Page:
        return self.get(f"/search?{urlencode({'q': text})}")

    def post(self, action: str, fields: list[tuple[str, str]], file: bytes | None = None) -> Page:
        if file is None:
            return self.request("POST", action, urlencode(fields).encode(), "application/x-www-form-urlencoded")
        boundary = secrets.token_hex()
        parts = [(f'name="{name}"', value.encode()) for name, value in fields] + [('name="file"; filename="f"', file)]
        body = b"".join(
            f"--{boundary}\r\nContent-Disposition: form-data; {x}\r\n\r\n".encode() + y + b"\r\n" for x, y in parts
        )
        return self.request(
            "POST", action, body + f"--{boundary}--\r\n".encode(), f"multipart/form-data; boundary={boundary}"
        )

    def submit(
        self, page: str | Page, action: str, changes: dict | None = None, file: bytes | None = None, **more
    ) -> Page:
        """Fill in the first form whose action ends so and which has these fields. A list checks those boxes."""
        changes = {**(changes or {}), **more}
        forms = (self.get(page) if isinstance(page, str) else page).forms
        form = next(x for x in forms if x.action.endswith(action) and x.names >= changes.keys() - {"preview"})
        fields = [pair for pair in form.fields if pair[0] not in changes]
        fields += [
            (name, x) for name, value in changes.items() for x in (value if isinstance(value, list) else [value])
        ]
        return self.post(form.action, fields, file)


class TokenClient(ApiClient):
    def __init__(self, port: int, name: str) -> None:
        super().__init__(port)
        self._authorization = {"Authorization": f"Bearer token-{name}"}

    def request(self, method, path, body=None, headers=None):
        return super().request(method, path, body, self._authorization | (headers or {}))


class ConsoleSite:
    def __init__(self, server: Sipherd, port: int, carrier: Phone, stack: ExitStack) -> None:
        self.server, self.port, self.carrier, self._stack = server, port, carrier, stack
        self.api = TokenClient(port, "admin")
        self.phones: dict[str, Phone] = {}

    def log_in(self, name: str) -> Staff:
        return Staff(self.port, name)

    def populate(self) -> None:
        for kind, records in (("tenants", TENANTS), ("users", USERS)):
            for name, fields in records.items():
                self.api.request_and_assert_status(201, "PUT", f"{kind}/{name}", fields)

    def register(self, user: str, password: str = PASSWORD, headers: str = "User-Agent: Desk phone 1.0\r\n") -> int:
        """Register a user's one phone, and return the status."""
        if user not in self.phones:
            self.phones[user] = self._stack.enter_context(
                Phone(user.partition("@")[0], (self.server.host, self.server.port))
            )
            self.phones[user].aor = f"sip:{user}"
        phone = self.phones[user]
        self._authenticate(phone, "REGISTER", f"sip:{user.partition('@')[2]}", password, headers=headers)
        return phone.receive_final_response("REGISTER").status

    def dial(self, user: str, number: str, headers: str = "", password: str = PASSWORD) -> str:
        """Send a user's INVITE with credentials, and return it."""
        uri = f"sip:{number}@{user.partition('@')[2]}"
        return self._authenticate(
            self.phones[user], "INVITE", uri, password, headers, to_uri=f"<{uri}>", body=SAMPLE_AUDIO_SDP
        )

    def call_in(self, number: str, headers: str = "") -> str:
        """Send the carrier's INVITE to the server's address, and return it."""
        invite = self.carrier.build_invite(f"sip:{number}@{self.server.host}:{self.server.port}", headers)
        self.carrier.send(invite)
        return invite

    def _authenticate(self, phone: Phone, method: str, uri: str, password: str, headers: str, **options) -> str:
        credentials, call_id = Credentials(phone.user, password), secrets.token_hex(8)
        headers = f"Contact: {phone.contact}\r\n{headers}"
        phone.send(first := phone.build_request(method, uri, headers=headers, call_id=call_id, **options))
        challenge = phone.receive_final_response(method)
        assert credentials.store_challenge(challenge)
        if method == "INVITE":
            phone.send_ack_for_failure(first, challenge)
        headers += credentials.authorization_header(method, uri, "once")
        phone.send(request := phone.build_request(method, uri, headers=headers, call_id=call_id, **options))
        return request

    def fail(self, caller: Phone, invite: str, callee: Phone | None = None, status: int = 0, phrase: str = "") -> str:
        """Let the callee, or without one the server, reject a call. Return its Call-ID once the history has it."""
        if callee is not None:
            callee.respond(callee.expect(method="INVITE"), status, phrase)
            callee.expect(method="ACK")
        caller.send_ack_for_failure(invite, response := caller.receive_final_response("INVITE"))
        return self.wait_for_event(response.get("call-id"))

    def answer(self, caller: Phone, invite: str, callee: Phone):
        """Answer a call, and return what `hang_up` needs."""
        callee.respond(received := callee.expect(method="INVITE"), 200, "OK", body=SAMPLE_AUDIO_SDP)
        answer = caller.acknowledge(invite)
        callee.expect(method="ACK")
        return invite, received, answer

    def wait_for_event(self, call_id: str) -> str:
        wait_for(lambda: self.server.ctl("history", about=call_id)["events"])
        return call_id


@contextmanager
def console_site(directory: Path) -> Iterator[ConsoleSite]:
    """Yield a started node with the `TENANTS` and `USERS`, and assert at the end that no request has hit a bug."""
    with ExitStack() as stack:
        stack.enter_context(forked_starts())
        sip_port, http_port = find_free_port(), find_free_port()
        carrier = stack.enter_context(Phone("+12025550177", ("127.0.0.1", sip_port), "127.0.0.50"))
        carrier.aor = "sip:+12025550177@carrier.example"
        settings = build_settings(http_port, carrier.address, directory / "users.db")
        server = Sipherd(directory, sip_port, udp_worker_count=1, settings=settings)
        server.run_command("db", "create", "-c", str(server.config_path)).check_returncode()
        stack.enter_context(server)
        site = ConsoleSite(server, http_port, carrier, stack)
        wait_for(site.api.is_up)
        site.populate()
        yield site
        bugs = {line[-400:] for line in server.log.splitlines() if "HTTP request failed" in line}
        assert "\n".join(bugs) == ""
