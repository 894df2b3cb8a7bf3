"""A support desk's jobs in the console of a real server, through its forms."""

from __future__ import annotations

import io
import re
import time

import pytest
from python_calamine import CalamineWorkbook

from loadtests.nodes.servers import wait_for
from loadtests.phones.phone import hang_up
from tests.support.servers.console_site import (
    ACME,
    GLOBEX,
    HOME,
    MAIN_NUMBER,
    OUTSIDE,
    RECEPTION,
    RECEPTION_NUMBER,
    RESIDENT,
    RIVAL,
    SALES,
    console_site,
)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with console_site(tmp_path_factory.mktemp("console")) as site:
        assert [site.register(user) for user in (RESIDENT, RECEPTION, RIVAL)] == [200] * 3
        yield site


@pytest.fixture(scope="module")
def staff(site):
    return site.log_in("support")


@pytest.fixture(scope="module")
def admin(site):
    return site.log_in("admin")


def add_customer(staff, name: str, **fields) -> tuple[str, str]:
    """Return the new customer's URL and generated password."""
    page = staff.submit("/customers", "/customers/add", id=name, **fields)
    assert page.status == 200, page.text
    return page.url, re.search(r"The password is (\w+)", page.text)[1]


@pytest.mark.parametrize(
    "text",
    [
        RECEPTION,
        f'"Reception" <sip:{RECEPTION}:5061;transport=tls>',
        "101@ACME.example.",
        RECEPTION_NUMBER,
        "13125550111",
        "(312) 555-0111",
        "\u202a+1 312\u2011555\u20110111\u202c",
        "011 1 312 555 0111",
        "tel:+1-312-555-0111",
        f"sip:{RECEPTION_NUMBER}@127.0.0.1",
        f"{RECEPTION_NUMBER}@{ACME}",
    ],
)
def test_every_way_to_name_a_customer_gives_the_same_page(staff, text):
    assert staff.find(text).url == f"/customers/{RECEPTION}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("101", {RECEPTION, RIVAL}),
        ("recep", {RECEPTION}),
        ("acme 101", {RECEPTION}),
        ("freight dispatch", {RIVAL}),
        ("street, oak", {RESIDENT}),
        ("öffice", {f"102@{ACME}"}),
        ("0111", {RECEPTION}),
        ("hardware", {ACME}),
        ("%", set()),
        ("+1 312 555 0199", set()),
    ],
)
def test_parts_of_names_and_numbers_list_their_matches(staff, text, expected):
    found = {
        link.rpartition("/")[2] for link in staff.find(text).links if link.startswith(("/customers/", "/tenants/"))
    }
    assert found == expected


def test_page_says_what_happens_to_a_call_and_who_has_changed_that(site, staff):
    url, password = add_customer(staff, "(312) 555-0130", display_name="Bakery")
    user = f"+13125550130@{HOME}"
    assert "Calls are rejected, because no phone is registered. No phone has tried" in staff.get(url).text
    assert site.register(user, "mistyped") == 401
    wait_for(lambda: "last attempt to register has failed: wrong password" in staff.get(url).text)
    assert site.register(user, password) == 200
    assert re.search("Calls ring the phone.*Desk phone 1.0", staff.get(url).text)
    page = staff.submit(url, "/settings", {"settings.forward_always": "(202) 555-0142"})
    assert f"Calls are forwarded to {OUTSIDE}, because the customer forwards all calls." in page.text
    assert f"Forward all calls to: {OUTSIDE} by support (console" in page.text
    assert site.api.request("GET", f"users/{user}").body["settings"] == {"forward_always": OUTSIDE}
    assert "Calls ring the phone." in staff.submit(url, "/settings", {"reset.settings.forward_always": "on"}).text
    assert "because the customer is suspended" in staff.submit(url, "/suspend").text
    assert site.register(user, password) == 403
    staff.submit(url, "/resume")
    new_password = re.search(r"The password is (\w+)", staff.submit(url, "/password").text)[1]
    assert [site.register(user, each) for each in (password, new_password)] == [401, 200]
    assert not re.search(f"{password}|{new_password}", site.server.log + staff.get(f"{url}/changes").text)


def test_rejected_settings_keep_what_was_typed_and_change_nothing(site, staff):
    url, _ = add_customer(staff, "+13125550131")
    typed = {"settings.forward_busy": "911", "settings.do_not_disturb": "on", "settings.barred": ["mobile", "premium"]}
    page = staff.submit(url, "/settings", typed)
    assert (page.status, page.url) == (422, url)
    assert "Calls cannot be forwarded to an emergency number." in page.text
    assert site.api.request("GET", f"users/+13125550131@{HOME}").body["settings"] == {}
    staff.submit(page, "/settings", {"settings.forward_busy": ""})
    stored = site.api.request("GET", f"users/+13125550131@{HOME}").body["settings"]
    assert stored == {"do_not_disturb": True, "barred": ["mobile", "premium"]}


def test_two_members_of_staff_keep_each_other_s_settings(site, staff, admin):
    url, _ = add_customer(staff, "+13125550132")
    first, second = staff.get(url), admin.get(url)
    assert "Nothing was changed." in staff.submit(first, "/settings").text
    staff.submit(first, "/settings", {"settings.call_limit": "5"})
    admin.submit(second, "/settings", {"settings.voicemail": []})
    assert site.api.request("GET", f"users/+13125550132@{HOME}").body["settings"] == {
        "call_limit": 5,
        "voicemail": False,
    }


def test_business_is_set_up_imported_and_changed_at_once(site, staff):
    url = staff.submit("/tenants", "/tenants/add", id="Dental.example", name="Dental", number="312-555-0140").url
    assert "No user or group has the main number" in staff.get(url).text
    bad = staff.submit(url, "/import", file=b"Ext;PIN\r\n201;a\r\n", preview="on")
    assert (bad.status, "--" in bad.text, "the option “Column”" in bad.text) == (422, False, True)
    file, columns = (
        b"Ext;PIN;settings.call_limit\r\n201;secret-201;7\r\n202;secret-202;\r\n",
        "username=Ext,password=PIN",
    )
    assert (
        "Users: 2 added. Nothing is changed yet."
        in staff.submit(url, "/import", file=file, column=columns, preview="on").text
    )
    assert "0 users" in staff.get(url).text
    assert "2 users" in staff.submit(url, "/import", file=file, column=columns).text
    assert site.register("201@dental.example", "secret-201") == 200
    group = staff.submit(url, "/customers/add", {"settings.members": "201, 202"}, id="200", number="(312) 555-0140")
    assert "Calls ring 201 for 25 seconds, and then are rejected." in group.text
    staff.submit(url, "/settings", {"settings.call_limit": "4", "settings.reject_anonymous": "on"}, for_all="on")
    settings = {x["name"]: x for x in site.api.request("GET", "users/201@dental.example/state").body["settings"]}
    assert settings["call_limit"] == {"name": "call_limit", "value": 4, "origin": "tenant", "fallback": 4}
    staff.submit("/customers/201@dental.example", "/settings", {"settings.reject_anonymous": []})
    assert site.api.request("GET", "users/201@dental.example").body["settings"] == {"reject_anonymous": False}
    staff.submit(url, "/suspend")
    assert "The whole tenant is suspended" in staff.get("/customers/202@dental.example").text


def test_failed_call_has_its_cause_and_its_ladder_without_a_trace(site, staff):
    call_id = site.fail(site.phones[RESIDENT], site.dial(RESIDENT, OUTSIDE), site.carrier, 403, "No <credit>")
    assert f"/call?id={call_id}" in staff.get(f"/customers/{RESIDENT}").links
    page = wait_for(lambda: "Download a pcap" in (page := staff.find(call_id)).text and page)
    assert 'rejected by gateway north: 403 "No <credit>"' in page.text
    assert "Ask the carrier" in page.text
    assert re.search(r"north.*INVITE.*INVITE.*403 No <credit>", page.text.partition("SIP messages")[2])
    pcap = staff.get(f"/call/pcap?id={call_id}")
    assert (pcap.body[:4], b"403 No <credit>" in pcap.body) == (bytes.fromhex("d4c3b2a1"), True)
    assert b"response=" not in page.body + pcap.body


def test_call_is_ended_priced_and_downloaded(site, staff):
    url, phone = f"/customers/{RECEPTION}", site.phones[RECEPTION]
    call = site.answer(phone, site.dial(RECEPTION, OUTSIDE), site.carrier)
    assert re.search(r"101 → \+1 202-555-0142 Talking since .*, through north", staff.get(url).text)
    assert "The call is ended." in staff.submit(url, "/call/end").text
    for party in (phone, site.carrier):
        party.respond(party.expect(method="BYE"), 200, "OK")
    call_id = site.wait_for_event(call[2].get("call-id"))
    assert f"Cost 0.01 Billed to {RECEPTION}" in staff.get(f"/call?id={call_id}").text
    month = time.strftime("%Y-%m")
    wait_for(lambda: "a cost of 0.01" in staff.get(f"/cdrs/{RECEPTION}/list?month={month}").text)
    assert "a cost of 0.01" in staff.get(f"/cdrs/{RECEPTION}/list?month={month}&total=on").text
    wait_for(lambda: "Cost: 0.01" in staff.get("/carriers/north").text)
    for query, cost in (("", ""), ("&internal=on", 0.01)):
        workbook = staff.get(f"/cdrs/{RECEPTION}/download?month={month}{query}").body
        sheet = CalamineWorkbook.from_filelike(io.BytesIO(workbook)).get_sheet_by_index(0, load_merged_cells=False)
        header, *rows = sheet.to_python()
        assert [(row[header.index("dialled")], row[header.index("cost")]) for row in rows] == [(OUTSIDE, cost)]
    assert "Ended a call" in staff.get(f"{url}/changes").text


def test_next_owner_of_a_number_sees_nothing_of_the_last(site, staff):
    """The first number is a user's name, and the second one an alias."""
    user, month = f"+13125550150@{HOME}", time.strftime("%Y-%m")
    url, password = add_customer(staff, "+13125550150", display_name="Last owner")
    staff.submit(url, "/numbers", id="312 555 0151")
    assert site.register(user, password) == 200
    for number in ("+13125550150", "+13125550151"):
        call = site.answer(site.carrier, site.call_in(number), site.phones[user])
        hang_up(site.carrier, site.carrier, site.phones[user], call)
    wait_for(lambda: "2 calls" in staff.get(f"/cdrs/{user}/list?month={month}").text)
    wait_for(lambda: staff.get(f"{url}/history").text.count("202-555-0177") == 2)
    phone = site.phones[user]
    hang_up(phone, phone, site.carrier, site.answer(phone, site.dial(user, OUTSIDE, password=password), site.carrier))
    wait_for(lambda: "0.01 of 20.00" in staff.get(url).text)
    staff.submit(url, f"{url}/remove")
    for name, fields in (("+13125550150", {}), ("150", {"number": "+13125550151"})):
        url, _ = add_customer(staff, name, **fields)
        pages = [url, f"{url}/history", f"{url}/changes", f"/cdrs/{url.rpartition('/')[2]}/list?month={month}"]
        assert not re.search(
            "555.?0177|Last owner|Desk phone|0.01 of", " ".join(staff.get(each).text for each in pages)
        )
    assert site.api.request("GET", f"cdrs?user={user}&earlier_users=true").body["items"][1:]


def test_erasure_says_what_remains(site, staff):
    url, password = add_customer(staff, "+13125550160", display_name="Gone for good")
    assert site.register(f"3125550160@{HOME}", password) == 401
    wait_for(lambda: "register as 3125550160. Change its user name to +13125550160" in staff.get(url).text)
    assert site.register(f"+13125550160@{HOME}", password) == 200
    wait_for(lambda: "registered from" in staff.get(url).text)
    page = staff.submit(url, f"{url}/remove", erase="on")
    # The removal's own event reaches the history after the command, and is then erased too.
    wait_for(lambda: "3125550160" not in staff.get("/").text + staff.get("/phones").text)
    assert re.search("history is erased.*CDRs remain", page.text)
    assert "Gone for good" not in staff.get("/changes").text
    assert "registered from" not in staff.find("+13125550160").text


def test_history_is_in_order_after_a_suspension(site, staff):
    url, password = add_customer(staff, "+13125550165")
    for action, expected in (("/suspend", "registered from"), ("/resume", "unregistered by an operator")):
        site.register(f"+13125550165@{HOME}", password)
        wait_for(lambda expected=expected: expected in staff.get(f"{url}/history").text)
        staff.submit(url, action)
    time.sleep(1)  # a repetition is stored in whole seconds
    assert site.register(f"+13125550165@{HOME}", password) == 200
    wait_for(lambda: re.search(" registered from.*unregistered by", staff.get(f"{url}/history").text))


def test_fraud_comes_first_and_leads_to_the_customer(site, staff):
    url, password = add_customer(staff, "+13125550170")
    user = f"+13125550170@{HOME}"
    staff.submit(url, "/password", password="a password for tests")
    staff.submit(url, "/settings", {"settings.daily_cents": "1"})
    assert (site.register(user, password), site.register(user)) == (401, 200)
    site.fail(site.phones[user], site.dial(user, "011442079460000"))
    overview = staff.get("/")
    assert re.search(rf"Needs attention possible fraud \{user} has reached its spending cap", overview.text)
    assert url in overview.links
    assert "Possible fraud" in staff.get(url).text
    assert "Possible fraud" not in staff.submit(url, "/reset").text + staff.get("/").text.capitalize()


def test_carrier_is_added_with_a_deck_and_takes_calls(site, admin, staff):
    assert not [form for form in staff.get("/carriers").forms if form.action.startswith("/carriers")]
    with type(site.carrier)("west", (site.server.host, site.server.port), "127.0.0.51") as west:
        fields = {
            "address": west.address,
            "username": "trunk",
            "password": "trunk secret",
            "calls": "5",
            "priority": "0",
        }
        page = admin.submit("/carriers", "/carriers/add", fields, id="west")
        assert (page.url, "at most 5" in page.text) == ("/carriers/west", True)
        deck = b"Prefix,Rate\n1,0.004\n44,0.02\n"
        assert "Prefixes: 2 added." in admin.submit(page, "/rates", file=deck, preview="on").text
        assert "It has none" in admin.get(page.url).text
        assert "2 prefixes, imported" in admin.submit(page, "/rates", file=deck).text
        preview = admin.submit(page, "/rates", file=deck.replace(b"0.02", b"0.09"), preview="on")
        assert "+44: 0.02 (60/60) -> 0.09 (60/60)" in preview.text
        assert "at most 9" in admin.submit(page, "/edit", calls="9").text
        site.fail(site.phones[RESIDENT], site.dial(RESIDENT, OUTSIDE), west, 486, "Busy")
        assert "It is disabled" in admin.submit(page.url, "/disable").text
        site.fail(site.phones[RESIDENT], site.dial(RESIDENT, OUTSIDE), site.carrier, 486, "Busy")
        assert "trunk secret" not in admin.get(page.url).body.decode() + site.server.log
        assert "west is removed." in admin.submit(page.url, "west/remove").text


def test_calls_to_a_group_s_number_are_on_the_group_s_page(site, staff):
    site.fail(site.carrier, site.call_in(MAIN_NUMBER), site.phones[RECEPTION], 486, "Busy")
    assert "202-555-0177" in staff.get(f"/customers/{SALES}").text
    assert "500 rings 101, 102 at once" in staff.get(f"/tenants/{ACME}").text


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        ("312 555 07*", "begin with +131255507 now reach"),
        ("(312) 555-08*", "begin with +131255508 now reach"),
        ("+1 312 555 09*", "begin with +131255509 now reach"),
        ("7701*", "begin with 7701 now reach"),
        ("312 555 014", "is not a valid phone number"),
        ("0312555014", "is not a valid phone number"),
        ("3125550700-0709", "For a range, write"),
        ("+131255*", "is larger than your own range"),
        ("+13125550*", f"+13125550129 in +13125550* is the main number of {GLOBEX}"),
        ("\uff11\uff10\uff19", "digits that no phone can dial"),
    ],
)
def test_number_block_is_read_as_it_is_meant_or_rejected(site, staff, written, expected):
    site.api.request_and_assert_status(200, "PUT", f"tenants/{GLOBEX}", {"number": "+13125550129"})
    assert expected in staff.submit(f"/customers/{RESIDENT}", "/numbers", id=written).text
