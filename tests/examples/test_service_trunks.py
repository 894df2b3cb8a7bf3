"""A customer's PBX on the service: its calls per second, its number format, and whose mailbox it reaches."""

from __future__ import annotations

import pytest

from tests.support.features.service_site import HOME, ServiceSite, address_in, list_invites

PBX = "198.51.100.200"
# By country: the PBX's main number, one of its block, a caller, and a foreign number, each also in national format.
NUMBERS = {
    "DE": ("+49305552000", "+49305552123 0305552123", "+4989333333 089333333", "+442079460000 00442079460000"),
    "US": ("+13125550100", "+13125550142 3125550142", "+12125550177 2125550177", "+442079460000 011442079460000"),
    "GB": ("+442079460000", "+442079460042 02079460042", "+441614960000 01614960000", "+4989333333 004989333333"),
}
MOBILE = "+4915112345678"


class TrunkSite(ServiceSite):
    def __init__(self, country: str, **settings) -> None:
        super().__init__(country)
        self.main = NUMBERS[country][0]
        self.add_trunk(f"{self.main}@{HOME}", addresses=[PBX], contacts=[f"sip:{PBX}"], numbers=[self.main[:-3] + "*"])
        self.users.settings[f"{self.main}@{HOME}"] = {"call_limit": 30, **settings}

    def dial_out(self, number: str, caller: str = ""):
        uri, sender = f"sip:{number}@{HOME}", f"sip:{caller or self.main}@{PBX}"
        return self.request("INVITE", uri, caller=sender, source=f"{PBX}:5060")


def read_numbers(sent) -> list[str]:
    """Return the called number and the caller ID of the last INVITE."""
    return [list_invites(sent)[-1].message.uri.user.decode(), address_in(sent, "From").partition("@")[0]]


@pytest.mark.parametrize("name", ["plus", "digits", "national"])
@pytest.mark.parametrize("country", NUMBERS)
def test_pbx_gets_and_sends_numbers_in_its_format(country, name):
    site = TrunkSite(country, number_format=name)
    spellings = dict(map(str.split, NUMBERS[country][1:]))
    desk, *others = spellings

    def write(number: str) -> str:
        return {"plus": number, "digits": number[1:], "national": spellings[number]}[name]

    for other in others:
        assert read_numbers(site.dial_out(write(other), write(desk))) == [other, desk]
        assert read_numbers(site.dial_out(other, write(other))) == [other, site.main]
        assert read_numbers(site.call_in(desk, other[1:])) == [write(desk), write(other)]
        assert read_numbers(site.dial_out(MOBILE, write(other))) == [MOBILE, other]  # the PBX forwards that call
    assert read_numbers(site.dial_out("112", write(desk))) == ["112", desk]


@pytest.mark.parametrize(
    ("settings", "status", "expected"),
    [
        ({}, 486, 486),
        ({}, 480, 480),
        ({}, 503, "voicemail +13125550100"),
        ({"forward_unreachable": MOBILE}, 486, 486),
        ({"forward_busy": MOBILE}, 486, f"carriers {MOBILE}"),
    ],
)
def test_pbx_decides_how_long_to_ring_and_what_the_caller_gets(settings, status, expected):
    site = TrunkSite("US", **settings)
    invite = site.call_in("+13125550142")[-1]
    site.answer(invite, 180)
    assert (site.advance(60), site.reached(site.answer(invite, status))) == ([], expected)


def test_only_the_pbx_gets_national_numbers():
    site = TrunkSite("DE", number_format="national", mobile=MOBILE, ring_seconds=5)
    pbx, mobile = sorted(list_invites(site.call_in("+49305552123", "+4989333333")), key=lambda each: each.to.host)
    assert [read_numbers([pbx]), read_numbers([mobile])] == [["0305552123", "089333333"], [MOBILE, "+4989333333"]]
    for invite in (pbx, mobile):
        site.answer(invite, 180)
    sent = site.advance(5.2)
    assert (read_numbers(sent), address_in(sent, "Diversion")) == ([site.main, "+4989333333"], f"{site.main}@{HOME}")


def test_calls_per_second_are_limited_except_for_emergencies_and_free_short_codes():
    site = TrunkSite("US", calls_per_second=2, forward_always=MOBILE)
    assert [site.reached(site.call_in(site.main, f"+1212555010{each}")) for each in range(3)] == [
        f"carriers {MOBILE}"
    ] * 3
    results = [site.reached(site.dial_out(number)) for number in ("2125550177",) * 3 + ("911", "988")]
    assert results == ["carriers +12125550177", "carriers +12125550177", 503, "carriers 911", "carriers 988"]
    assert site.dial_out("2125550177")[-1].header("Retry-After") is None  # the PBX would hold back emergency calls too
    site.advance(1.1)
    assert site.reached(site.dial_out("2125550177")) == "carriers +12125550177"


def test_calls_per_second_are_unlimited_by_default():
    site = TrunkSite("US")
    assert {site.reached(site.dial_out("2125550177")) for _ in range(20)} == {"carriers +12125550177"}


def test_pbx_reaches_its_own_mailbox_whichever_number_it_presents():
    site = TrunkSite("DE")
    neighbour = site.add("+4930555101")
    site.dial(neighbour, "+49305552123")  # now the PBX may present that number
    for caller in (neighbour, "+49305552123"):
        sent = site.dial_out("*97", caller)
        assert address_in(sent, "P-Asserted-Identity") == f"{site.main}@{HOME}"


def test_mwi_subscription_names_the_mailbox_although_it_comes_from_an_alias():
    site, headers = TrunkSite("DE"), {"Event": "message-summary"}
    caller = f"sip:+49305552123@{HOME}"
    (subscribe,) = site.request("SUBSCRIBE", f"sip:*97@{HOME}", caller=caller, source=f"{PBX}:5060", headers=headers)
    assert [subscribe.header(name).partition(";")[0] for name in ("From", "To")] == [f"<sip:{site.main}@{HOME}>"] * 2
