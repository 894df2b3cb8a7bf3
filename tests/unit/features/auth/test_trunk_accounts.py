"""A customer with source addresses, fixed contacts and a number block, under the tutorial and the example."""

from __future__ import annotations

import pytest

from tests.support.features.toll_fraud_agents import (
    ALICE,
    DAVE,
    DEFAULT_POLICY,
    INNER_VIA,
    LANDLINE,
    ROOT,
    SERVER,
    Agent,
    Site,
    tutorial_policy,
    values,
)

MAIN, BLOCK, DESK = "+49305552000", "+49305552", "+49305552123"
ACME, BOLT = f"{MAIN}@example.com", "+49305553000@example.net"
PBX, SPARE, HOSTED = "203.0.113.21", "203.0.113.22", "203.0.113.30"
MOBILE, ANONYMOUS = "+4915112345678", "sip:anonymous@anonymous.invalid"
EXAMPLE = (ROOT / "conf/examples/trunking.py").read_text().replace('"trunk"', '"caller"')
POLICIES = {"tutorial": tutorial_policy(), "example": EXAMPLE}
OUTAGE_SETTING = {"tutorial": "forward_unreachable", "example": "outage_number"}


class TrunkSite(Site):
    def __init__(self, directory, name):
        super().__init__(directory, POLICIES.get(name, name))
        self.name = name
        for user in [*self.kit.users.passwords]:
            self.confine_user(user, "example.com")
        self.kit.users.settings.clear()
        self.acme, self.spare = Agent(self, PBX), Agent(self, SPARE)
        contacts = [f"sip:{PBX}", f"sip:{SPARE}"]
        self.kit.add_trunk(ACME, addresses=[PBX, f"{SPARE}/31"], contacts=contacts, numbers=[BLOCK + "*"])

    def dial_out(self, number=LANDLINE, caller=DESK, *headers, pbx=None):
        pbx = pbx or self.acme
        return pbx.dial(
            f"sip:{number}@{SERVER}", *headers, caller=caller if ":" in caller else f"sip:{caller}@{pbx.host}"
        )

    def dial_in(self, number=DESK, *headers, **options):
        return self.carrier.dial(f"sip:{number}@{SERVER}", *headers, **options)


@pytest.fixture(params=POLICIES)
def site(request, tmp_path):
    site = TrunkSite(tmp_path, request.param)
    yield site
    assert [event for event in site.kit.world.log.events if event[0] == "error"] == []


@pytest.fixture
def example(tmp_path):
    return TrunkSite(tmp_path, "example")


def presented(agent):
    invite = next(each for each in reversed(agent.requests("INVITE")) if not each.to_tag)
    asserted = values(invite, "P-Asserted-Identity")
    return invite.from_uri.decode()[4:].partition("@")[0], asserted and asserted[0].partition("sip:")[2].partition("@")[
        0
    ]


# -- source addresses ----------------------------------------------------------------------------


@pytest.mark.parametrize("host", [PBX, "example.com", "example.net", SERVER, "pbx.acme.example"])
@pytest.mark.parametrize(
    ("claimed", "shown"), [(DESK, DESK), (BLOCK + "0", BLOCK + "0"), (MAIN, MAIN), ("100", MAIN), ("+4989111", MAIN)]
)
def test_address_authenticates_and_the_caller_id_is_screened(site, host, claimed, shown):
    assert site.dial_out(caller=f"sip:{claimed}@{host}").status == 200
    assert (presented(site.carrier), site.billed(LANDLINE)) == ((shown, shown), [ACME])


@pytest.mark.parametrize(("host", "status"), [(SPARE, 200), ("203.0.113.23", 200), ("203.0.113.24", 407)])
def test_only_the_listed_networks_authenticate(site, host, status):
    assert site.dial_out(pbx=site.agents.get(f"{host}:5060") or Agent(site, host)).status == status


def test_withheld_call_is_billed_and_asserted(site):
    assert site.dial_out(LANDLINE, ANONYMOUS, f"P-Preferred-Identity: <sip:{DESK}@{PBX}>").status == 200
    assert (presented(site.carrier), site.billed(LANDLINE)) == (("anonymous", DESK), [ACME])


def test_address_never_registers(site):
    phone = Agent(site, PBX, MAIN, "example.com", 5070)
    phone.credentials = None
    assert phone.register() == 401


def test_address_is_not_trusted(site):
    assert site.dial_in(DESK, "Privacy: id", "P-Asserted-Identity: <sip:+4940111111@x>", caller=ANONYMOUS).status == 200
    assert presented(site.acme) == ("anonymous", [])
    site.kit.users.settings[ACME] = {"call_limit" if site.name == "tutorial" else "channels": 0}
    assert site.acme.dial(f"sip:{LANDLINE}@{SERVER}", to="sip:112@example.com").status in (486, 503)


def test_another_customer_cannot_register_a_way_to_the_pbx(site):
    site.bob.status = 486
    site.bob.register(f"sip:+499001234567@{PBX}", INNER_VIA)
    site.alice.dial(site.bob.aor)
    assert site.acme.requests() == []


@pytest.mark.parametrize("caller", ["", ANONYMOUS])
@pytest.mark.parametrize("is_registered", [True, False])
def test_phone_behind_the_pbxs_address_stays_its_own_user(site, caller, is_registered):
    phone = Agent(site, PBX, DAVE, "example.com", 5070)
    assert not is_registered or phone.register() == 200
    assert phone.dial(LANDLINE, caller=caller).status == 200
    phone.credentials = None
    assert phone.dial(LANDLINE, caller=caller).status == 407
    assert site.billed(LANDLINE) == [f"{DAVE}@example.com"]


def test_extension_of_the_pbx_is_not_our_user_of_that_name(site):
    site.kit.users.passwords["100@example.com"] = "secret"
    assert site.dial_out(caller="100").status == 200


@pytest.mark.parametrize("caller", ["carrier", "alice"])
def test_pbx_forwards_a_call_under_the_callers_number(site, caller):
    number = ALICE if caller == "alice" else "+4940111111"
    assert getattr(site, caller).dial(f"sip:{DESK}@example.com").status == 200
    assert site.dial_out(MOBILE, number).status == 200
    assert (presented(site.carrier), site.billed(MOBILE)) == ((number, number), [ACME])


@pytest.mark.parametrize(
    ("number", "caller", "status"),
    [
        (LANDLINE, ALICE, 200),
        ("112", f"sip:{ALICE}@example.com", 200),
        (LANDLINE, f"sip:{ALICE}@example.com", 407),
        (LANDLINE, "sip:+49305559000@example.com", 200),
    ],
)
def test_another_customers_number_is_replaced_unless_its_phone_could_be_there(site, number, caller, status):
    site.kit.add_trunk("+49305559000@example.com")
    assert site.dial_out(number, caller).status == status
    assert status == 407 or presented(site.carrier) == (MAIN, MAIN)


def test_suspension_stops_all_but_emergency_calls_and_hides_the_contacts(site):
    site.kit.users.suspended.add(ACME)
    assert [site.dial_out(number).status for number in (LANDLINE, "112")] == [403, 200]
    site.acme.received.clear()
    site.wait(1_900)  # the emergency centre may call back until then
    site.dial_in()
    assert site.acme.numbers() == site.spare.numbers() == []


@pytest.mark.parametrize("direction", ["in", "out"])
def test_pbx_transfers_a_call_at_its_own_cost(site, direction):
    call = site.dial_out() if direction == "out" else site.dial_in() and site.acme.calls[0]
    assert call.refer(f"sip:{MOBILE}@{SERVER}") == 202
    site.wait(2)
    assert site.billed(MOBILE) == [ACME]


def test_pbx_redirects_a_call_at_its_own_cost(site):
    site.acme.status, site.acme.response_contact = 302, f"sip:{MOBILE}@{PBX}"
    assert site.dial_in().status == 200
    assert (site.billed(MOBILE), site.spare.numbers()) == ([ACME], [])


def test_default_policy_sees_a_user(tmp_path):
    site = TrunkSite(tmp_path, DEFAULT_POLICY)
    assert site.dial_out(ALICE).status == 200
    assert [cdr["account"] for cdr in site.cdrs()] == [ACME]


# -- tech prefixes -------------------------------------------------------------------------------


@pytest.fixture
def hosted(site):
    site.kit.add_trunk(BOLT, addresses=[f"77#@{HOSTED}"])
    site.kit.add_trunk("+49305554000@example.com", addresses=[f"77#1@{HOSTED}"])
    return Agent(site, HOSTED)


@pytest.mark.parametrize(("prefix", "payer"), [("77#", BOLT), ("77%23", BOLT), ("77%231", "+49305554000@example.com")])
def test_longest_tech_prefix_selects_the_user_and_is_removed(site, hosted, prefix, payer):
    call = site.dial_out(prefix + LANDLINE, "100", pbx=hosted)
    (invite,) = site.carrier.requests("INVITE")
    assert (site.billed(LANDLINE), invite.to_uri.decode().partition("@")[0]) == ([payer], f"sip:{LANDLINE}")
    assert call.refer(f"sip:{prefix}{MOBILE}@{SERVER}") == 202
    site.wait(2)
    assert site.billed(MOBILE) == [payer]


def test_call_without_the_tech_prefix_is_challenged(site, hosted):
    assert site.dial_out(LANDLINE, "100", pbx=hosted).status == 407


def test_emergency_call_with_a_tech_prefix_passes_a_suspension(site, hosted):
    site.kit.users.suspended.add(BOLT)
    assert site.dial_out("77%23911", "100", pbx=hosted).status == 200
    assert site.carrier.numbers() == ["911"]


def test_address_that_two_users_have_is_nobodys(site):
    site.kit.add_trunk(BOLT, addresses=[PBX])
    assert site.dial_out().status == 407


# -- fixed contacts and blocks -------------------------------------------------------------------


@pytest.mark.parametrize("number", [MAIN, BLOCK + "0", DESK, DESK + "9"])
def test_extension_of_any_length_reaches_the_pbx(site, number):
    assert site.dial_in(number).status == 200
    assert (site.acme.numbers(), site.spare.numbers()) == ([number], [])


@pytest.mark.parametrize("status", [404, 408, 480, 486, 500, 502, 503, 504, 603])
def test_spare_is_tried_after_a_failure_only(site, status):
    site.acme.status = status
    site.dial_in()
    assert site.spare.numbers() == ([DESK] if status in (408, 500, 502, 503, 504) else [])


def test_spare_is_not_tried_after_ringing(site):
    site.acme.status, site.carrier.stops_at_ringing = 180, True
    site.dial_in()
    site.wait(10)
    site.acme.send_final_response(site.acme.calls[0], 500)
    assert site.spare.numbers() == []


@pytest.mark.parametrize(("spare_status", "payers"), [(None, [ACME]), (503, [ACME]), (486, []), (200, [])])
def test_mobile_takes_the_call_when_both_pbxs_are_down(site, spare_status, payers):
    site.kit.users.settings[ACME] = {OUTAGE_SETTING[site.name]: MOBILE}
    del site.agents[site.acme.hostport]
    site.spare.status = spare_status
    if spare_status is None:
        del site.agents[site.spare.hostport]
    site.dial_in()
    for _ in range(9):
        site.wait(1)
    assert site.billed(MOBILE) == payers
    assert spare_status is None or site.spare.numbers() == [DESK]


@pytest.mark.parametrize("domain", ["example.com", "example.net"])
@pytest.mark.parametrize("kind", ["alias", "user", "block"])
def test_exact_number_and_smaller_block_beat_the_block(site, domain, kind):
    other, owner = Agent(site, HOSTED), f"{DESK if kind == 'user' else '+49305559000'}@{domain}"
    numbers = {"alias": [DESK], "user": [], "block": [DESK[:-1] + "*"]}[kind]
    site.kit.add_trunk(owner, contacts=[f"sip:{HOSTED}"], numbers=numbers)
    assert [site.dial_in(number).status for number in (DESK, BLOCK + "456")] == [200, 200]
    assert (other.numbers(), site.acme.numbers()) == ([DESK], [BLOCK + "456"])
    site.dial_out(caller=DESK)
    assert [each for each in site.carrier.requests("INVITE") if DESK.encode() in each.data] == []


def test_cdr_has_the_numbers_for_an_invoice(site):
    site.dial_in(DESK + "9")
    site.dial_out("0" + LANDLINE[3:], ANONYMOUS, f"P-Preferred-Identity: <sip:{DESK}@{PBX}>")
    site.carrier.status = 486
    site.dial_out(MOBILE, "100")
    assert sorted(
        (cdr["dialled"], cdr["caller_id"], cdr.get("called_user"), "withheld" in cdr) for cdr in site.cdrs()
    ) == [
        (MOBILE, MAIN, None, False),
        (DESK + "9", "+4940111111", ACME, False),
        (LANDLINE, DESK, None, True),
    ]


# -- the example's terms -------------------------------------------------------------------------


def test_channels_count_both_directions_and_all_addresses(example):
    example.kit.users.settings[ACME] = {"channels": 2}
    first = example.dial_out()
    assert (first.status, example.dial_in().status) == (200, 200)
    calls = [example.dial_out(pbx=example.spare), example.dial_in(), example.dial_out("112")]
    assert [call.status for call in calls] == [503, 486, 200]
    first.send("BYE")
    calls[2].send("BYE")
    assert example.dial_out(pbx=example.spare).status == 200


def test_calls_per_second_are_limited(example):
    example.kit.users.settings[ACME] = {"calls_per_second": 2}
    assert [example.dial_out().status for _ in range(3)] == [200, 200, 503]
    example.wait(2)
    assert example.dial_out().status == 200


@pytest.mark.parametrize(("name", "start"), [("plus", "+49"), ("digits", "49"), ("national", "0")])
def test_pbx_and_carrier_each_get_their_own_number_format(example, name, start):
    example.kit.users.settings[ACME] = {"number_format": name}
    desk, caller = start + DESK[3:], start + "40111111"
    example.acme.status = 503
    assert example.dial_in().status == 200
    assert (example.spare.numbers(), presented(example.spare)[0]) == ([desk], caller)
    for claimed, shown in ((desk, DESK), (caller, "+4940111111"), (start + "89111111", MAIN)):
        assert example.dial_out(start + LANDLINE[3:], claimed).status == 200
        assert (example.carrier.numbers()[-1], presented(example.carrier)) == (LANDLINE, (shown, shown))


@pytest.mark.parametrize("name", ["plus", "digits", "national"])
def test_short_codes_and_local_numbers_never_go_abroad(example, name):
    example.kit.users.settings[ACME] = {"number_format": name}
    assert [example.dial_out(number).status for number in ("115", "116117", "3312345")] == [200, 200, 404]
    assert example.carrier.numbers() == ["115", "116117"]


def test_carrier_gets_e164_after_a_pbx_with_national_numbers_has_failed(example):
    example.kit.users.settings[ACME] = {"number_format": "national", "outage_number": MOBILE}
    example.acme.status = example.spare.status = 503
    example.dial_in(DESK, "Diversion: <sip:+4989777777@carrier.example>", "P-Asserted-Identity: <sip:4940111111@x>")

    def list_numbers(agent):
        lines = (values(agent.requests("INVITE")[-1], name) for name in ("To", "Diversion"))
        return [*presented(agent), *(value.partition(":")[2].partition("@")[0] for line in lines for value in line)]

    assert list_numbers(example.spare) == ["040111111", "040111111", "0" + DESK[3:], "089777777"]
    assert list_numbers(example.carrier) == ["+4940111111", "+4940111111", DESK, MAIN, "+4989777777"]


def test_national_number_in_an_identity_header_is_presented(example):
    assert example.dial_out("112", MAIN, f"P-Preferred-Identity: <sip:0{DESK[3:]}@{PBX}>").status == 200
    assert presented(example.carrier) == (DESK, DESK)


@pytest.mark.parametrize("name", ["plus", "national"])
def test_pbx_gets_a_carriers_diversion_but_no_withheld_number(example, name):
    example.kit.users.settings[ACME] = {"number_format": name}
    for headers in ([], ["Privacy: id"]):
        example.dial_in(DESK, "Diversion: <sip:+4989777777@carrier.example>", *headers)
    first, second = example.acme.requests("INVITE")
    assert (bool(values(first, "Diversion")), b"40111111" in second.data) == (True, False)


@pytest.mark.parametrize("status", [403, 404])
def test_wrong_extension_does_not_ring_the_outage_number(site, status):
    site.kit.users.settings[ACME], site.acme.status = {OUTAGE_SETTING[site.name]: MOBILE}, status
    assert (site.dial_in().status, site.billed(MOBILE)) == (status, [])


def test_ported_number_goes_to_a_carrier(example):
    example.kit.add_trunk("ported-out@example.com", numbers=[DESK])
    assert (example.dial_in().status, example.alice.dial(DESK).status) == (404, 200)
    assert (example.acme.numbers(), example.carrier.numbers()) == ([], [DESK])
