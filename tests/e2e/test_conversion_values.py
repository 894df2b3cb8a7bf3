"""Compares the values of script expressions in Kamailio and after conversion."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from loadtests.machine.ports import find_free_port
from sipherd.converter.conversion import convert_script
from sipherd.testing import PolicyKit
from tests.support.convert.oracle.original import is_kamailio_6

pytestmark = pytest.mark.skipif(not shutil.which("kamailio"), reason="kamailio is not installed")

MODULES = ("kex", "tm", "sl", "pv", "textops", "textopsx", "siputils", "ipops", "htable")
YES = '$var(out) = "yes";'
# Each sets $var(out); the request is `MESSAGE sip:0049301@example.com:5070;transport=udp`.
CASES = [
    "$var(out) = $(rU{s.substr,1,2});",
    "$var(out) = $(rU{s.substr,-3,2});",
    "$var(out) = $(rU{s.substr,2,0});",
    "$var(out) = $(hdr(X-List){s.select,1,-});",
    "$var(out) = $(hdr(X-List){s.select,-1,-});",
    "$var(out) = $(hdr(X-List){s.replace,-,+});",
    "$var(out) = $(hdr(X-List){s.rm,-});",
    "$var(out) = $(hdr(X-Pairs){param.value,b});",
    "$var(out) = $(hdr(Contact){tobody.user});",
    "$var(out) = $(hdr(Contact){nameaddr.uri}{uri.port});",
    "$var(out) = $(rU{s.int}) + 1;",
    "$var(out) = $(rU{s.len}) * 2;",
    "$var(out) = $(rU{re.subst,/^00/+/});",
    r"$var(out) = $(rU{re.subst,/^00([0-9]{2})([0-9]+)$/\2\1/});",
    "$var(out) = $rU + $rd + $rp;",
    '$rU = "77"; $var(out) = $ru;',
    '$rd = "10.0.0.1"; $var(out) = $ru;',
    '$ru = "sip:5@10.0.0.1:99;x=y"; $rU = "7"; $var(out) = $ru;',
    '$ru = "sip:123@10.0.0.1"; strip(1); prefix("9"); $var(out) = $ru;',
    'strip(2); prefix("+"); $var(out) = $rU;',
    "strip_tail(2); $var(out) = $rU;",
    'rewritehostport("c.d:8"); $var(out) = $ru;',
    f"if ($rU) {YES}",
    f"if ($hdr(X-Text)) {YES}",
    f"if (!$hdr(X-Text)) {YES}",
    f"$var(n1) = -1; if ($var(n1)) {YES}",
    f"$var(n2) = 2; if ($var(n2)) {YES}",
    f"$avp(n3) = 0; if ($avp(n3) == $null) {YES}",
    f'$avp(n4) = "a"; $avp(n4) = $null; if ($avp(n4) == $null) {YES}',
    f"$var(n5) = $hdr(X-None); if ($var(n5) == $null) {YES}",
    f'$avp(n6) = 5; if ($avp(n6) == "5") {YES}',
    f'$avp(n7) = "05"; if ($avp(n7) == 5) {YES}',
    f'if ($rU =~ "^0*49") {YES}',
    f'if ($rU =~ "^1*") {YES}',
    f'if ($hdr(X-Text) =~ "^FOO") {YES}',
    f'if ($hdr(X-Text) == "FOO") {YES}',
    f'if ($fU == "alice" || $fU == "bob" && $rU == "1") {YES}',
    f'if (!is_method("INVITE") && $rU == "1" || $fU == "alice") {YES}',
    f"if (is_method('INVITE') == 0) {YES}",
    '$var(out) = is_method("INVITE");',
    'if (!is_method("INVITE")) $var(out) = $rc;',
    f'if (remove_hf("X-Text")) {YES}',
    f'if (remove_hf("X-None")) {YES}',
    f'if (has_body("text/plain")) {YES}',
    f'if (has_body("text/html")) {YES}',
    f"if (src_ip == myself) {YES}",
    f'if (is_ip_rfc1918("$si")) {YES}',
    f'if (is_ip("$rd")) {YES}',
    '$var(n9) = "a"; $avp(n9) = "b"; $avp(N9) = "c"; $var(out) = $var(n9) + $avp(n9) + $avp(N9);',
    '$avp(two) = "a"; $avp(TWo) = "b"; $var(out) = $avp(two) + $avp(TWo);',
    "$var(out) = $proto + $rm;",
    "$sht(t=>a) = 5; $var(out) = $sht(t=>a) + 1;",
    f'$sht(t=>d) = "x"; $var(t1) = $sht(t=>d); if ($var(t1) != 0) {YES}',
    f"$sht(t=>b) = 0; if ($sht(t=>b) == $null) {YES}",
    'if ($rU == "1") $var(u1) = $fU; $var(out) = "is" + $var(u1);',
    'if ($rU == "1") $var(u2) = $fU; if ($rU == "2") $var(u2) = 3; $var(out) = "is" + $var(u2);',
    f'if ($rU == "1") $var(u3) = $fU; if ($var(u3) == "") {YES}',
    '$var(u4) = "x"; $var(u4) = $null; $var(out) = "is" + $var(u4);',
    'if ($rU == "1") $avp(u5) = $fU; $var(out) = "is" + $avp(u5);',
    "$var(d1) = 0 - 7; $var(out) = $var(d1) / 2;",
    "$var(d2) = 0 - 7; $var(out) = $var(d2) mod 3;",
    "$var(d3) = 7; $var(out) = $var(d3) / (0 - 2);",
    "$var(d4) = 7; $var(out) = $var(d4) mod (0 - 4);",
    "$var(d5) = 0 - 7; $var(out) = $var(d5) / (0 - 2) * 3 + 1;",
    "$var(out) = ($(rU{s.len}) - 20) / 2;",
    "$var(out) = $(rU{s.len}) * 5 / 2 mod 10;",
    "$sht(t=>c) = 4; $var(out) = $shtinc(t=>c);",
    "$var(c1) = $shtinc(zero=>a); $var(out) = $shtinc(zero=>a);",
    "$var(out) = $shtdec(zero=>b);",
    f"if ($hdr(X-Empty) == $null) {YES}",
    f"if ($hdr(X-Empty) != $null) {YES}",
    f"if ($hdr(X-None) == $null) {YES}",
    f"if (defined $hdr(X-Empty)) {YES}",
    f"if ($(hdr(X-Empty)[0]) != $null) {YES}",
    f"if ($(hdr(X-Empty)[-1]) != $null) {YES}",
    f"if ($(hdr(X-Empty)[1]) != $null) {YES}",
    f'if ($hdr(X-Empty) == "") {YES}',
    f"if ($ua == $null) {YES}",
    "$var(n8) = 3; while ($var(n8)) { $var(n8) = $var(n8) - 1; } $var(out) = $var(n8);",
    'switch ($fU) { case "bob": $var(out) = "b"; break; case "alice": $var(out) = "a"; '
    'case "eve": $var(out) = $var(out) + "e"; }',
]


def script(port: int) -> str:
    """Return a Kamailio script with one route per case, selected by the X-Case header."""
    calls = "".join(f'if ($hdr(X-Case) == "{at}") route(CASE_{at});\n' for at in range(len(CASES)))
    routes = "".join(
        f'route[CASE_{at}] {{\n$var(out) = "no";\n{case}\nsl_send_reply("486", "is $var(out)");\nexit;\n}}\n'
        for at, case in enumerate(CASES)
    )
    modules = "".join(f'loadmodule "{name}.so"\n' for name in MODULES)
    return (
        f"#!KAMAILIO\nlisten=udp:127.0.0.1:{port}\ndisable_tcp=yes\nchildren=1\ndebug=-3\n"
        f'{modules}modparam("htable", "htable", "t=>size=4;")\n'
        'modparam("htable", "htable", "zero=>size=4;initval=0;")\n'
        f"request_route {{\n{calls}}}\n{routes}"
    )


def message(at: int, port: int) -> bytes:
    """Build the request for a case."""
    lines = [
        "MESSAGE sip:0049301@example.com:5070;transport=udp SIP/2.0",
        f"Via: SIP/2.0/UDP 127.0.0.1:{port};branch=z9hG4bK-case-{at}",
        "From: <sip:alice@example.com>;tag=1",
        "To: <sip:bob@example.com>",
        f"Call-ID: case-{at}",
        "CSeq: 1 MESSAGE",
        "Max-Forwards: 70",
        f"X-Case: {at}",
        "X-Text: foo",
        "X-Empty:",
        "User-Agent:",
        "X-List: 12-3-45",
        "X-Pairs: a=1;b=2",
        "Contact: <sip:al@192.0.2.4:77>",
        "Content-Type: text/plain;charset=utf-8",
        "Content-Length: 2",
    ]
    return "\r\n".join([*lines, "", "hi"]).encode()


@pytest.fixture(scope="module")
def kamailio(tmp_path_factory) -> Iterator[tuple[Path, int, socket.socket]]:
    directory, port = tmp_path_factory.mktemp("kamailio"), find_free_port()
    file = directory / "kamailio.cfg"
    file.write_text(script(port))
    words = f"-f {file} -DD -E -m 32 -M 4 -Y {directory} -P {directory}/pid -w {directory}".split()
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as phone,
        subprocess.Popen(["kamailio", *words], stderr=subprocess.DEVNULL) as server,
    ):
        phone.bind(("127.0.0.1", 0))
        phone.settimeout(1)
        try:
            for _ in range(30):  # wait for Kamailio to start
                phone.sendto(message(0, phone.getsockname()[1]), ("127.0.0.1", port))
                try:
                    phone.recv(65_535)
                    break
                except TimeoutError:
                    continue
            phone.settimeout(20)
            yield file, port, phone
        finally:
            server.terminate()


def test_converted_expressions_match_kamailio(kamailio):
    file, port, phone = kamailio
    made = convert_script(file, {})
    for name, text in made.output_text_by_file_name.items():
        (file.parent / name).write_text(text)
    kit = PolicyKit(settings=file.parent / "sipherd.toml")
    differing = {}
    own = phone.getsockname()[1]
    for at, case in enumerate(CASES):
        phone.sendto(message(at, own), ("127.0.0.1", port))
        theirs = b""
        while f"Call-ID: case-{at}\r\n".encode() not in theirs:
            theirs = phone.recv(65_535)
        (answer,) = kit.receive(message(at, own), source=f"127.0.0.1:{own}")
        match = re.match(rb"SIP/2.0 (.*)\r\n", theirs)
        assert match is not None
        if match[1].decode() != answer.line:
            differing[case] = (match[1].decode(), answer.line)
    known = {f"if (!$hdr(X-Text)) {YES}": ("486 is no", "486 is yes")} if is_kamailio_6() else {}
    assert differing == known
