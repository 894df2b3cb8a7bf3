"""The options of `add_path()`: the edge's address as Contact, and local responses to refreshes."""

import random
import re
from itertools import count

import pytest

from proxy.features.gateways.gateway_sets import Gateways
from proxy.gateways.health import record_gateway_failure, record_gateway_success
from proxy.registrar.binding import decode_bindings
from proxy.registrar.commit import commit_location_record
from proxy.shm.gateway_table import RECOVERED_AT_FIELD
from proxy.sip.headers import parse_contacts
from sipherd.testing.policy_kit import PolicyKit

EDGE, PBX, AOR = "192.0.2.100:5060", "192.0.2.31:5060", "sip:101@example.com"
THROTTLED, BY_DEVICE, BY_USER = "expires=600", "expires=600, contact='device'", "expires=600, contact='user'"
every_mode = pytest.mark.parametrize("options", [THROTTLED, BY_DEVICE, BY_USER])
PUSH = ";pn-provider=fcm;pn-param=project;pn-prid=device-token"
POLICY = """
import sipherd

@sipherd.on_request(preloaded_route=True)
async def forward(request):
    if request.gateway:
        request.relay(None if "Route" in request.headers else request.lookup())
    else:
        request.add_path(%s)
        result = await request.relay_to("pbx")
        assert result.ok == (result.gateway is not None)
"""
SETTINGS = """
node = { domains = ["example.com"], protected_mode = false }
listen.udp = ["192.0.2.100:5060", "192.0.2.101:5060"]
routing.script = "routing.py"
push.url = "http://127.0.0.1:8080/push"
[gateways.pbx]
keep_uri = true
order = "listed"
members.pbx1 = { uri = "sip:192.0.2.31" }
"""
SECOND_PBX = 'members.pbx2 = { uri = "sip:192.0.2.32" }\n'


class Site:
    """An edge in front of a registrar that challenges each REGISTER, and stores contacts by their URI."""

    def __init__(self, directory, options=BY_DEVICE, settings=SETTINGS):
        self.directory, self.settings = directory, settings
        self.contacts, self.requests, self.hosts = {}, [], count(1)
        self.max_expires, self.is_silent, self.status, self.extra_headers = 7_200, False, 200, {}
        self.kit = self.start_edge(options)

    def start_edge(self, options):
        (self.directory / "routing.py").write_text(POLICY % options)
        (self.directory / "sipherd.toml").write_text(self.settings)
        return PolicyKit(settings=self.directory / "sipherd.toml")

    def fail_over(self, options):
        """Replace the edge with one that has nothing but its location record."""
        old, new = self.kit.world, self.start_edge(options)
        new.advance(old.now - new.world.now)
        assert commit_location_record(new.world.location, b"101@example.com", 0, old.location.read(b"101@example.com"))
        self.kit = new

    @property
    def now(self):
        return self.kit.world.worker.wall

    @property
    def live_contacts(self):
        return [uri for uri, (until, _) in self.contacts.items() if until > self.now]

    @property
    def bindings(self):
        record = self.kit.world.location.read(b"101@example.com")
        return [each for each in decode_bindings(record) if each.is_live(self.now)] if record else []

    @property
    def gateway_row(self):
        table = self.kit.world.worker.features[Gateways].state_table
        return table, table.find_row(b"pbx1")

    def serve(self, request):
        """Act as the registrar, and return what the edge sends to the phone as a result."""
        self.requests.append(request)
        if self.is_silent:
            return [each for each in self.kit.advance(5) if each.message.status >= 200]
        if "right" not in (request.header("Authorization") or ""):
            return self.kit.answer(request, 401, headers={"WWW-Authenticate": 'Digest realm="pbx", stale=true'})
        if self.status != 200:
            return self.kit.answer(request, self.status)
        headers = dict(self.extra_headers)
        for contact in parse_contacts(request.message.named(b"Contact")):
            seconds = min(int(request.header("Expires")) if contact.expires < 0 else contact.expires, self.max_expires)
            self.contacts[contact.uri.decode()] = self.now + seconds, request.header("Path")
            headers["Expires"] = str(seconds)
        if "" in self.contacts:  # the wildcard
            self.contacts.clear()
        if listed := [f"<{uri}>;expires={self.contacts[uri][0] - self.now}" for uri in self.live_contacts]:
            headers["Contact"] = ", ".join(listed)
        return self.kit.answer(request, 200, headers=headers or {"Contact": ""})

    def call(self, uses_path=False, method="INVITE"):
        """Send a request to each stored contact, and return what the edge sends apart from 100 Trying."""
        sent = []
        for uri in self.live_contacts:
            headers = {"Route": self.contacts[uri][1]} if uses_path else {}
            sent += self.kit.request(method, uri, to=AOR, source=PBX, headers=headers)
        return [each for each in sent if each.message.status != 100]

    def ring(self, uses_path=False):
        """Return the addresses of the phones that a call to the user reaches."""
        invites = [each for each in self.call(uses_path) if not each.message.status]
        for invite in invites:
            self.kit.answer(invite, 486)
        return sorted(each.to.hostport.decode() for each in invites)


class Phone:
    """One of the user's devices, behind NAT."""

    def __init__(self, site, expires=60, params=""):
        host = next(site.hosts)
        self.site, self.expires, self.cseq, self.password, self.listener = site, expires, 0, "right", 0
        self.source, self.uri = f"203.0.113.{host}:40000", f"sip:101-{host}@10.0.0.{host}:5062;line=x{params}"
        self.headers = {"Call-ID": f"boot-{host}", "Contact": f"<{self.uri}>", "User-Agent": "Desk 1"}

    def send(self, **headers):
        """Send one REGISTER, and return its final response or None."""
        self.cseq += 1
        headers = {"CSeq": f"{self.cseq} REGISTER", "Expires": str(self.expires)} | self.headers | headers
        sent = self.site.kit.request(
            "REGISTER",
            "sip:example.com",
            caller=AOR,
            to=AOR,
            source=self.source,
            headers=headers,
            listener=self.listener,
        )
        sent = sent if sent[-1].message.status else self.site.serve(sent[-1])
        assert not any("policy failed" in line for line in self.site.kit.log), self.site.kit.log
        return sent[-1] if sent else None

    def register(self, **headers):
        """Register, with credentials if challenged. Return the status; `is_local` tells who has responded."""
        before = len(self.site.requests)
        self.response = self.send(**headers)
        if self.response is not None and self.response.message.status == 401:
            self.response = self.send(Authorization=f'Digest response="{self.password}"', **headers)
        self.is_local = len(self.site.requests) == before
        return 0 if self.response is None else self.response.message.status

    def refresh(self, after_s=0):
        """Register successfully after a pause, and return True if the edge has responded itself."""
        self.site.kit.advance(after_s)
        assert self.register() == 200
        return self.is_local

    @property
    def granted_s(self):
        (contact,) = parse_contacts(self.response.message.named(b"Contact"))
        assert contact.uri.decode() == self.uri
        return contact.expires


def registered(site, *arguments):
    phone = Phone(site, *arguments)
    assert not phone.refresh()
    return phone


@pytest.mark.parametrize("options", ["", BY_DEVICE, BY_USER])
def test_contact_keeps_its_token_of_release_1_4_while_it_is_registered(tmp_path, options):
    site = Site(tmp_path, options)
    signer = site.kit.world.worker.branch_and_route_signer
    signer.issues_released_tokens, signer.cipher_switch_time = True, site.now + 10
    phone = registered(site)
    (released,) = site.live_contacts
    site.kit.advance(20)
    signer.issues_released_tokens = False
    signer.decrypted_token_cache.clear()
    phone.headers["User-Agent"] = "Desk 2"  # so that the registrar gets the refresh
    assert not phone.refresh()
    assert (site.live_contacts, site.ring(uses_path=True)) == ([released], [phone.source])
    assert not phone.refresh(after_s=1_000)
    (renewed,) = site.live_contacts
    assert len(renewed) > len(released)
    assert site.ring(uses_path=True) == [phone.source]


# -- the edge's address as Contact -------------------------------------------------------------------------------------


@pytest.mark.parametrize("uses_path", [False, True])
@pytest.mark.parametrize(("contact", "stored_count"), [("device", 3), ("user", 1)])
def test_each_device_rings_once_at_its_own_uri(tmp_path, contact, stored_count, uses_path):
    site = Site(tmp_path, f"contact='{contact}'")
    phones = [registered(site) for _ in range(3)]
    assert [f"@{EDGE};edge=" in uri for uri in site.live_contacts] == [True] * stored_count
    assert sorted(map(str, site.call(uses_path))) == [f"{each.source} INVITE {each.uri}" for each in phones]
    assert not any(each.refresh(10) for each in phones), "without `expires`, the registrar gets every refresh"


@pytest.mark.parametrize("options", [BY_DEVICE, BY_USER])
def test_contact_names_the_listener_that_leads_to_the_registrar(tmp_path, options):
    site = Site(tmp_path, options, SETTINGS.replace('.31"', '.31", listener = "192.0.2.101:5060"'))
    phone = registered(site)
    assert "@192.0.2.101:5060;edge=" in site.live_contacts[0]
    assert site.ring() == [phone.source]


def test_shared_contact_has_no_parameters_of_a_device(tmp_path):
    site = Site(tmp_path, BY_USER)
    phone, params = Phone(site), ';+sip.instance="<urn:a;expires=1>";reg-id=1'
    phone.headers["Contact"] += f"{params};expires=60"
    for is_local in (False, True):
        assert phone.refresh() == is_local
        assert phone.response.header("Contact") == f"<{phone.uri}>;expires=60{params}"
    assert site.requests[-1].header("Contact") == f"<{site.live_contacts[0]}>;expires=600"


@every_mode
def test_expired_binding_is_unavailable_and_is_not_unregistered(tmp_path, options):
    site = Site(tmp_path, options)
    registered(site)
    assert site.kit.advance(61) == []
    assert [each.message.status for uses_path in (False, True) for each in site.call(uses_path)] == [480, 480]


@pytest.mark.parametrize("options", ["expires=0", "expires='600'", "expires=2**32", "contact='aor'"])
def test_invalid_option_is_reported(tmp_path, options):
    kit = Site(tmp_path, options).kit
    assert kit.request("REGISTER", "sip:example.com", to=AOR)[-1].message.status == 500
    assert f"{options.partition('=')[0]} must be" in str(kit.log)


@every_mode
def test_query_and_wildcard_reach_the_registrar(tmp_path, options):
    site = Site(tmp_path, options)
    phone = registered(site)
    contact = phone.headers.pop("Contact")
    assert not phone.refresh()
    assert phone.register(Contact="*", Expires="0") == 200
    assert (site.live_contacts, site.bindings) == ([], [])
    phone.headers["Contact"] = contact
    assert not phone.refresh()


# -- local responses ---------------------------------------------------------------------------------------------------


@every_mode
def test_registrar_gets_a_refresh_after_half_of_its_grant(tmp_path, options):
    site = Site(tmp_path, options)
    phone = registered(site)
    assert [phone.refresh(54) for _ in range(12)] == ([True] * 5 + [False]) * 2
    assert site.kit.count("sipherd:local_refreshes") == 10
    assert site.ring(uses_path=True) == [phone.source]


@pytest.mark.parametrize(
    "change",
    [
        {"source": "203.0.113.66:40000"},
        {"source": "203.0.113.1:40001"},
        {"listener": 1},
        {"cseq": 0},
        {"Call-ID": "another"},
        {"Contact": "<sip:101-1@10.0.0.1:5062;line=y>"},
        {"Contact": "<sip:101-1@10.0.0.1:5062;line=x>;q=0.1"},
        {"Contact": f"<sip:101-1@10.0.0.1:5062;line=x{PUSH}>"},
        {"Contact": "<sip:101-1@10.0.0.1:5062;line=x>, <sip:101@10.0.0.9>"},
        {"Path": "<sip:203.0.113.66;lr>"},
        {"Allow": "OPTIONS"},
        {"Expires": "0"},
        {"Expires": "600"},
    ],
    ids=str,
)
@pytest.mark.parametrize("is_down", [False, True])
@every_mode
def test_any_change_needs_the_password(tmp_path, options, is_down, change):
    site = Site(tmp_path, options)
    phone, before = registered(site), site.bindings
    phone.password = "wrong"
    site.kit.gateway("pbx1", up=not is_down)
    site.is_silent = is_down
    for name, value in change.items():
        (vars(phone) if name.islower() else phone.headers)[name] = value
    is_prolonged = is_down and change == {"Expires": "600"}
    assert phone.register() == (200 if is_prolonged else 0 if is_down else 401)
    assert is_prolonged or site.bindings == before


def test_changed_password_takes_effect_at_the_next_forwarded_refresh(tmp_path):
    site = Site(tmp_path)
    phone = registered(site)
    phone.password = "outdated"
    assert all(phone.refresh(54) for _ in range(5))
    site.kit.advance(54)
    assert phone.register() == 401
    site.kit.advance(11)  # the binding was held for the time that the registrar may take
    assert site.ring() == []


@every_mode
def test_local_response_repeats_what_the_registrar_has_announced(tmp_path, options):
    site = Site(tmp_path, options)
    site.extra_headers = {"Service-Route": "<sip:a;lr>", "Require": "outbound", "Flow-Timer": "30"}
    phone = registered(site, 300, PUSH)
    names = (*site.extra_headers, "Feature-Caps", "Contact", "Expires")
    first = [phone.response.header(name) for name in names]
    assert phone.refresh(10)
    assert [phone.response.header(name) for name in names] == first
    assert None not in first


# -- outages -----------------------------------------------------------------------------------------------------------


@every_mode
def test_phone_stays_registered_for_an_hour_while_the_registrar_is_silent(tmp_path, options):
    site = Site(tmp_path, options)
    phone, site.is_silent, started_at = registered(site), True, site.now
    while phone.register() == 200:
        assert phone.granted_s == 60
        site.kit.advance(50)
    assert 4_200 <= site.now - started_at < 4_260


@every_mode
def test_refresh_at_the_last_moment_survives_a_silent_registrar(tmp_path, options):
    site = Site(tmp_path, options)
    phone = registered(site)
    for _ in range(5):
        phone.refresh(59)
    site.is_silent = True
    assert not phone.refresh(59)


@every_mode
def test_rejected_refreshes_keep_no_binding_alive(tmp_path, options):
    site = Site(tmp_path, options)
    phone = registered(site)
    for _ in range(5):
        phone.refresh(59)
    phone.password = "wrong"
    site.kit.advance(59)
    for _ in range(12):
        assert phone.register() == 401
        site.kit.advance(1)
    assert site.bindings == []


def test_phone_with_a_long_expiry_returns_soon_after_an_outage(tmp_path):
    site = Site(tmp_path)
    phone = registered(site, 3_600)
    site.kit.advance(1_800)
    site.status = 503
    assert (phone.register(), phone.granted_s) == (200, 60)
    assert site.bindings[0].expires_at == site.now + 1_800
    site.status = 200
    assert not phone.refresh(54)
    assert phone.granted_s == 3_600


@pytest.mark.parametrize("status", [403, 404, 423, 500])
def test_rejection_is_no_outage(tmp_path, status):
    site = Site(tmp_path)
    phone, site.status = registered(site, 600), status
    assert phone.register() == status


@pytest.mark.parametrize("state", [{"up": False}, {"enabled": False}])
def test_refresh_follows_the_user_to_another_registrar(tmp_path, state):
    site = Site(tmp_path, settings=SETTINGS + SECOND_PBX)
    phone = registered(site)
    site.kit.gateway("pbx1", **state)
    assert [phone.refresh(5), phone.refresh(5)] == [False, True]
    assert site.requests[-1].to.host == b"192.0.2.32"
    site.kit.gateway("pbx1", up=True, enabled=True)
    assert not phone.refresh(5)
    assert site.requests[-1].to.host == b"192.0.2.31"


# -- the eleven faults that other mid-registrars have had --------------------------------------------------------------


@every_mode
def test_second_device_needs_the_password(tmp_path, options):
    site = Site(tmp_path, options)
    phone, other = registered(site), Phone(site)
    other.password = "wrong"
    assert other.register() == 401
    assert site.ring(uses_path=True) == [phone.source]


@every_mode
def test_rejected_register_does_not_evict_the_right_phone(tmp_path, options):
    site = Site(tmp_path, options)
    phone, other, site.status = registered(site), Phone(site), 403
    other.headers["Contact"] = phone.headers["Contact"]
    assert other.register() == 403
    assert site.ring() == [phone.source]
    assert phone.refresh(10)


@every_mode
def test_retry_after_a_challenge_reaches_the_registrar(tmp_path, options):
    site = Site(tmp_path, options)
    phone = registered(site, 200)
    assert phone.refresh(190)
    site.kit.advance(190)
    assert [phone.send().message.status for _ in range(2)] == [401, 401]
    assert phone.send(Authorization="right").message.status == 200
    assert [until - site.now for until, _ in site.contacts.values()] == [600]


@every_mode
@pytest.mark.parametrize("leaves_tombstone", [False, True])
def test_register_after_an_unregistration_reaches_the_registrar(tmp_path, options, leaves_tombstone):
    site = Site(tmp_path, options)
    site.kit.world.worker.registrar.rules = type(rules := site.kit.world.registrar_rules)(
        rules.domains, replicated=leaves_tombstone
    )
    phone = registered(site)
    assert phone.register(Expires="0") == 200
    assert (site.live_contacts, phone.response.header("Contact")) == ([], None)
    assert (site.kit.world.location.read(b"101@example.com") is not None) == leaves_tombstone
    assert not phone.refresh()
    assert site.ring() == [phone.source]


def test_shared_contact_is_removed_only_with_the_last_device(tmp_path):
    site = Site(tmp_path, BY_USER)
    first, second = registered(site), registered(site)
    first.password = "wrong"
    assert first.register(Expires="0") == 401
    first.password = "right"
    assert first.register(Expires="0") == 200
    assert (first.response.header("Contact"), first.response.header("Expires")) == (None, "0")
    assert site.ring() == [second.source]
    assert second.register(Expires="0") == 200
    assert site.live_contacts == []


@pytest.mark.slow
@pytest.mark.parametrize("max_expires", [45, 100, 200, 7_200])
@pytest.mark.parametrize("options", [THROTTLED, BY_DEVICE, BY_USER, "contact='user'"])
def test_registration_never_lapses_before_the_expiry_that_a_phone_was_told(tmp_path, options, max_expires):
    site, rng, valid_until = Site(tmp_path, options), random.Random(max_expires), {}
    site.max_expires = max_expires
    phones = [Phone(site, seconds) for seconds in (60, 60, 290, 3_600)]
    for _ in range(150):
        phone = rng.choice(phones)
        if rng.random() < 0.1:
            assert phone.register(Expires="0") == 200
            valid_until.pop(phone.source, None)
        else:
            phone.refresh()
            assert phone.granted_s == min(phone.expires, max_expires)
            valid_until[phone.source] = site.now + phone.granted_s
        site.kit.advance(rng.choice([0, 5, 5, 10, 20, 40, 700 * (rng.random() < 0.2)]))
        assert site.ring() == sorted(source for source, until in valid_until.items() if until > site.now)


@every_mode
@pytest.mark.parametrize("form", [{}, {"Contact": "<sip:101-2@10.0.0.2:5062;line=x>;expires=60", "Expires": "90"}])
def test_phone_sees_only_its_own_expiry(tmp_path, options, form):
    site = Site(tmp_path, options)
    registered(site)
    phone = Phone(site)
    phone.headers |= form
    for is_local in (False, True):
        assert phone.refresh() == is_local
        assert (phone.granted_s, phone.response.header("Expires")) == (60, "60")
    assert re.findall(rb"(?i)expires\W+(\d+)", site.requests[-1].data) == [b"600", b"600"]


def go_down_and_up(site):
    site.kit.gateway("pbx1", up=False)
    site.kit.gateway("pbx1", up=True)


def miss_one_health_check(site):
    record_gateway_failure(*site.gateway_row, b"no answer", site.now * 1_000, True)
    record_gateway_success(*site.gateway_row, 1, site.now * 1_000, True)


def report_restart(site):
    table, row = site.gateway_row
    table.write_u32(row, RECOVERED_AT_FIELD, site.now + 1)


@every_mode
@pytest.mark.parametrize("restart", [go_down_and_up, miss_one_health_check, report_restart])
def test_phones_return_with_their_next_refresh_after_the_registrar_has_restarted(tmp_path, options, restart):
    site = Site(tmp_path, options)
    phones = [registered(site), registered(site)]
    record_gateway_success(*site.gateway_row, 1, site.now * 1_000, True)
    assert phones[0].refresh(10), "a successful health check is no restart"
    site.contacts.clear()
    restart(site)
    assert [phone.refresh(10) for phone in phones * 2] == [False, False, True, True]
    assert site.ring() == [phone.source for phone in phones]


@every_mode
def test_peer_continues_with_nothing_but_the_bindings(tmp_path, options):
    site = Site(tmp_path, options)
    phones = [registered(site), registered(site)]
    site.kit.advance(30)
    site.fail_over(options)
    assert [phone.refresh(10) for phone in phones] == [True, True]
    assert site.ring() == [phone.source for phone in phones]
    assert site.kit.advance(700) == [], "nothing is unregistered on a phone's behalf"


def test_refresh_through_a_node_without_grants_voids_the_grant(tmp_path):
    site = Site(tmp_path, THROTTLED)
    phone = registered(site)
    site.fail_over("")  # like version 1.4, it keeps the fields that it does not know
    assert not phone.refresh(10)
    assert b"grant" in site.bindings[0].optional_fields
    site.fail_over(THROTTLED)
    assert not phone.refresh(10)


@every_mode
def test_woken_app_gets_one_invite(tmp_path, options):
    site = Site(tmp_path, options)
    app = registered(site, 260, PUSH)
    assert [each.line for each in site.call(method="OPTIONS")] == ["200 OK"]
    assert len(site.call()) == 1, "to the address that the suspended app has lost"
    site.kit.advance(1.5)
    assert len(site.kit.web.asked) == 1
    app.source, invites = "203.0.113.77:40000", []
    for _ in range(3):
        app.refresh()
        invites += [each for each in site.kit.advance(1) if each.line.startswith("INVITE")]
    assert len({each.message.branch for each in invites if each.to.host == b"203.0.113.77"}) == 1
    assert len(site.live_contacts) == 1


@pytest.mark.parametrize(("options", "user"), [(THROTTLED, "101-1"), (BY_DEVICE, "101-1"), (BY_USER, "101")])
def test_registrar_sees_the_user_part(tmp_path, options, user):
    site = Site(tmp_path, options)
    registered(site)
    assert site.live_contacts[0].startswith(f"sip:{user}@")
