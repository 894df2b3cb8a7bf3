"""Converted lookups, limits and gateway selection, where the old servers cannot be compared."""

from __future__ import annotations

import tomllib

import pytest

from proxy.features.lookups import http_lookup
from proxy.features.lookups.sql_query import FAILURE_TEXT_BY_QUERY_STATUS, SqlResult
from proxy.storage.queries import QueryStatus
from sipherd.converter.runtime import access
from tests.support.convert.conversion import ROUTE, convert_text
from tests.support.convert.converted_policy import call, converted_kit
from workers.runtime.storage_client import StorageResult

DATABASE = """#!KAMAILIO
modparam("sqlops", "sqlcon", "db=>sqlite:///k.db")
modparam("alias_db", "use_domain", 1)
"""
BLOCKLIST = """sql_query("db", "SELECT id FROM blocked WHERE caller = '$fU'", "found");
    if ($dbr(found=>rows) > 0) sl_send_reply(403, "Blocked"); else sl_send_reply(404, "Passed");"""
GROUP = 'if (is_user_in("from", "barred")) exit; sl_send_reply(404, "Passed");'
ALIAS = 'if (alias_db_lookup("dbaliases")) exit; sl_send_reply(404, "Passed");'


def converted_settings(directory, text):
    return tomllib.loads(convert_text(directory, text, "kamailio.cfg").output_text_by_file_name["sipherd.toml"])


@pytest.mark.parametrize("lines", [BLOCKLIST, GROUP, ALIAS])
def test_query_fails_closed_only_at_limits_that_the_old_server_lacks(tmp_path, lines):
    kit = converted_kit(tmp_path, DATABASE + ROUTE.format(lines))
    for status, expected in {
        QueryStatus.TIMED_OUT: [500, 404],
        QueryStatus.RESULT_TOO_LARGE: [500, 404],
        QueryStatus.TOO_MANY_QUERIES: [500, 404],
        QueryStatus.FAILED: [404, 404],
        QueryStatus.UNAVAILABLE: [404, 404],
    }.items():
        kit.database.answer = lambda *_, status=status: StorageResult(status, [])
        responses = [kit.request(method, "sip:1@127.0.0.1")[-1] for method in ("MESSAGE", "BYE")]
        assert [response.message.status for response in responses] == expected


def test_http_request_fails_closed_only_at_limits_that_the_old_server_lacks(monkeypatch):
    monkeypatch.setattr(access, "sipherd", http_lookup, raising=False)
    for failure in (http_lookup.LOOKUP_TIMED_OUT, http_lookup.LOOKUP_UNREACHABLE):
        assert access.raise_if_query_hit_limit(None, http_lookup.failed_http_result(failure)).status == 0
    for result in (
        http_lookup.failed_http_result(http_lookup.LOOKUP_RESPONSE_TOO_LARGE),
        http_lookup.failed_http_result(http_lookup.LOOKUP_LIMIT_EXCEEDED),
        SqlResult(failure=FAILURE_TEXT_BY_QUERY_STATUS[QueryStatus.TIMED_OUT]),
    ):
        with pytest.raises(RuntimeError, match=result.failure):
            access.raise_if_query_hit_limit(None, result)


def test_limits_are_as_wide_as_the_original(tmp_path):
    capacities = {"bans": 200_000, "filled": 200_000, "a": None}
    tables = "".join(f'modparam("htable", "htable", "{name}=>size=8")\n' for name in capacities)
    lines = """$sht(bans=>$si) = 1; $sht(a=>fixed) = $sht(filled=>$si);
        if (!pl_check("$si", "TAILDROP", "5")) exit;
        if (!auth_check("$fd", "subscriber", "1")) { auth_challenge("$fd", "0"); exit; }"""
    settings = converted_settings(tmp_path, DATABASE + tables + ROUTE.format(lines))
    assert {name: settings["tables"][name].get("capacity") for name in capacities} == capacities
    assert settings["ratelimit"] == {"limit_per_interval": True, "capacity": 65_536}
    assert (settings["auth"]["allow_rfc2069"], settings["auth"]["check_uri"]) == (True, False)


def test_drouting_fails_over_with_the_number_that_it_has_routed(tmp_path):
    text = """route { strip(2); do_routing(0); append_hf("X-Number: $rU\\r\\n");
            t_on_failure("F"); t_relay(); }
        failure_route[F] { if (use_next_gw()) t_relay(); }"""
    members = {"a": {"uri": "sip:192.0.2.7", "prefix": "99"}, "b": {"uri": "sip:192.0.2.8", "strip": 2, "prefix": "0"}}
    keeps_uri = converted_settings(tmp_path, text)["gateways"]["dr_gateways"]["keep_uri"]
    gateways = {"carriers": {"members": members, "keep_uri": keeps_uri}}
    kit = converted_kit(tmp_path, text, gateways=gateways, routes={"49": ["a", "b"]})
    first = kit.request("INVITE", "sip:004930@127.0.0.1;user=phone")[-1]
    assert first.line == "INVITE sip:994930@192.0.2.7;user=phone"
    assert b"X-Number: 994930\r\n" in first.data
    assert kit.answer(first, 503)[-1].line == "INVITE sip:030@192.0.2.8;user=phone"


@pytest.mark.parametrize(("probing_mode", "expected"), [(0, "192.0.2.7"), (1, "404 None")])
def test_gateway_that_is_down_is_skipped_if_the_original_pings_it(tmp_path, probing_mode, expected):
    text = f"""#!KAMAILIO
        modparam("dispatcher", "ds_ping_interval", 10)
        modparam("dispatcher", "ds_probing_mode", {probing_mode})
        route {{ if (ds_select_dst(1, 4)) t_relay(); else sl_send_reply(404, "None"); }}"""
    gateways = {"dispatcher:1": {"members": {"a": {"uri": "sip:192.0.2.7"}}}}
    kit = converted_kit(tmp_path, text, gateways=gateways)
    kit.gateway("a", up=False)
    for wait_s in (0, 31):  # then a trial call would be due
        kit.advance(wait_s)
        assert expected in call(kit, "sip:1@127.0.0.1")


def test_gateway_that_sent_the_request_sets_the_attributes(tmp_path):
    text = """modparam("dispatcher", "attrs_avp", "$avp(attrs)")
        route { if (ds_is_in_list("192.0.2.7", 5060)) send_reply(404, "From $avp(attrs)"); }"""
    gateways = {"dispatcher:1": {"members": {"a": {"uri": "sip:192.0.2.7", "attrs": "east"}}}}
    assert "404 From east" in call(converted_kit(tmp_path, text, gateways=gateways), "sip:1@a.b")


def test_url_with_text_from_the_request_is_valid():
    assert access.normalize_http_url("192.0.2.80/a?name=J\xf6 B%2B") == "http://192.0.2.80/a?name=J%C3%B6%20B%2B"


def test_statement_may_name_a_connection_to_the_same_database(tmp_path):
    text = """modparam("avpops", "db_url", "1 mysql://a:b@192.0.2.30/sip")
        route { avp_db_query("INSERT IGNORE INTO seen VALUES ('$si')", "", "1"); }"""
    policy = convert_text(tmp_path, text).output_text_by_file_name["routing.py"]
    assert '"INSERT IGNORE INTO seen VALUES (:value)"' in policy


def test_gateway_without_a_port_matches_although_its_host_has_another(tmp_path):
    text = '#!KAMAILIO\nroute { if (ds_is_from_list("1")) sl_send_reply(404, "Listed"); }'
    members = {"a": {"uri": "sip:192.0.2.7:5080"}, "b": {"uri": "sip:192.0.2.7"}}
    kit = converted_kit(tmp_path, text, gateways={"dispatcher:1": {"members": members}})
    assert "404 Listed" in call(kit, "sip:1@127.0.0.1", source="192.0.2.7:40000")


PIKE = """#!KAMAILIO
modparam("pike", "reqs_density_per_unit", 3)
modparam("htable", "htable", "bans=>autoexpire=90")
"""
BAN = "if (!pike_check_req()) { $sht(bans=>$si) = 1; exit; }"
ENFORCED_BAN = f"if ($sht(bans=>$si) != $null) exit; {BAN}"


def test_flood_check_that_only_bans_becomes_the_flood_guard(tmp_path):
    flood = converted_settings(tmp_path, PIKE + ROUTE.format(ENFORCED_BAN))["flood"]
    assert (flood["reqs_density_per_unit"], flood["remove_latency"]) == (3, 90)
    for lines in BAN, f"if ($rU) {{ {ENFORCED_BAN} }}", ENFORCED_BAN.replace("exit; }", "}"):
        assert "flood" not in converted_settings(tmp_path, PIKE + ROUTE.format(lines))


def test_flood_guard_exempts_the_own_addresses_if_the_script_does(tmp_path):
    head = f"{PIKE}listen=udp:10.0.0.1:5060 advertise 192.0.2.9:5060\nalias=192.0.2.8\n"
    script = head + ROUTE.format(f"if (src_ip != myself) {{ {ENFORCED_BAN} }}")
    trusted = converted_settings(tmp_path, script)["flood"]["trusted"]
    assert {"10.0.0.1", "192.0.2.9", "192.0.2.8"} <= set(trusted)
    assert "trusted" not in converted_settings(tmp_path, head + ROUTE.format(ENFORCED_BAN))["flood"]


def test_flood_check_counts_only_the_requests_that_reach_it(tmp_path, monkeypatch):
    lines = 'if ($rU == "1" && !pike_check_req()) { sl_send_reply(429, "Flood"); exit; }'
    kit = converted_kit(tmp_path, PIKE + ROUTE.format(lines + 'sl_send_reply(404, "Passed");'))

    def list_statuses(now, users):
        monkeypatch.setattr("time.time", lambda: now)
        return [int(call(kit, f"sip:{user}@192.0.2.50").split()[1]) for user in users]

    assert list_statuses(1000, "2221121") == [404] * 6 + [429]
    assert list_statuses(1002, "1") == [429]  # the previous interval still counts
    assert list_statuses(1004, "1") == [404]


@pytest.mark.parametrize(("user", "column"), [("alice", "ha1"), ("alice@example.com", "ha1b")])
def test_own_subscriber_query_reads_ha1b_for_a_user_name_with_domain(tmp_path, user, column):
    lines = 'if (!auth_check("$fd", "people", "0")) { auth_challenge("$fd", "1"); exit; }'
    kit = converted_kit(tmp_path, DATABASE + ROUTE.format(lines))
    credentials = f'Digest username="{user}", realm="example.com", nonce="1", response="0"'
    call(kit, "sip:1@example.com", headers={"Proxy-Authorization": credentials})
    assert f"SELECT {column} AS c0 FROM people" in str(kit.database.asked)


def test_opensips_loads_no_credential_from_a_null_or_empty_column(tmp_path):
    head = 'modparam("auth_db", "load_credentials", "$avp(a)=a;$avp(b)=b;$avp(c)=c")\n'
    head += 'modparam("auth_db", "calculate_ha1", 1)\n'
    lines = 'if (!proxy_authorize("example.com", "people")) exit;'
    lines += 'if ($avp(a) == NULL && $avp(b) == NULL) send_reply(404, "Only $avp(c)");'
    kit = converted_kit(tmp_path, head + f"route {{ {lines} }}")
    kit.database.script(
        "CREATE TABLE people (username, ha1, a, b, c);INSERT INTO people VALUES ('alice', 'secret', NULL, '', 'x')"
    )
    assert "404 Only x" in call(kit, "sip:1@example.com", password="secret")


@pytest.mark.parametrize(
    ("head", "is_tested", "is_reported"),
    [
        ("listen=udp:10.0.0.1", True, True),
        ("", True, True),
        ("socket=udp:10.0.0.1", True, False),
        ("listen=udp:10.0.0.1", False, False),
    ],
)
def test_http_error_that_an_old_opensips_rejects_is_reported(tmp_path, head, is_tested, is_reported):
    lookup = 'rest_get("http://10.0.0.2/allowed", "$var(body)")'
    line = f"if (!{lookup}) exit;" if is_tested else f"{lookup};"
    files = convert_text(tmp_path, f"{head}\nroute {{ {line} t_relay(); }}")
    assert ("400 or more" in files.output_text_by_file_name["convert.txt"]) == is_reported


def test_kamailios_drouting_reads_a_telephone_number_as_a_tel_uri(tmp_path):
    gateways = {"carriers": {"members": {"a": {"uri": "sip:192.0.2.7"}}, "keep_uri": True}}
    text = 'request_route { do_routing("0"); t_relay(); }'
    kit = converted_kit(tmp_path, text, gateways=gateways, routes={"49": ["a"]})
    assert call(kit, "sip:4930;npdi@127.0.0.1;user=phone").endswith(" sip:4930@192.0.2.7;npdi")


def test_failed_lookup_keeps_the_next_route(tmp_path):
    kit = converted_kit(tmp_path, ROUTE.format('loose_route(); lookup("location"); t_relay();'))
    sent = call(kit, "sip:1@192.0.2.7", headers={"Route": "<sip:192.0.2.8;lr>"})
    assert sent == "192.0.2.8:5060 INVITE sip:1@192.0.2.7"


def test_uri_in_from_does_not_pass_opensips_is_myself(tmp_path):
    text = ROUTE.format('if (!is_myself("$fu")) { send_reply(403); exit; } t_relay();')
    assert "403" in call(converted_kit(tmp_path, text), "sip:1@192.0.2.7", caller="sip:a@127.0.0.1")


def test_blank_in_a_user_part_and_line_break_after_a_reason_do_not_give_500(tmp_path):
    text = r"""request_route { if ($rU == "1") { sl_send_reply(405, "No\n"); exit; }
        $fU = "Front Desk"; $rU = "a b"; t_relay(); }"""
    kit = converted_kit(tmp_path, text)
    assert call(kit, "sip:1@192.0.2.7").endswith("405 No")
    sent = kit.request("INVITE", "sip:2@192.0.2.7")[-1]
    assert sent.line == "INVITE sip:a%20b@192.0.2.7"
    assert b"sip:Front%20Desk@" in sent.data
