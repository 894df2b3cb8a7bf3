"""Original messages modelled on RFC 4475 §3.2 to §3.4: parseable, with unusual semantics."""

from proxy.sip import header_ids as h
from proxy.sip.uri import parse_uri
from tests.support.sip.wire import wire
from tests.support.torture.case import Case
from tests.support.torture.message_builder import INVITE, INVITE_CSEQ, OPTIONS, OPTIONS_CSEQ, SDP, contact, make_case

SEMANTICS = [
    make_case(
        "badbranch",
        "3.2.1",
        0,
        OPTIONS,
        OPTIONS_CSEQ,
        swap=("z9hG4bK-badbranch", "z9hG4bK"),
        check=lambda m: m.branch == b"z9hG4bK",
    ),
    Case(
        "insuf",
        "3.3.1",
        400,
        wire("INVITE sip:ben@example.com SIP/2.0\nCSeq: 8 INVITE\nVia: SIP/2.0/UDP h;branch=z9hG4bKi\nl: 0\n"),
    ),
    make_case(
        "unkscm",
        "3.3.2",
        0,
        "OPTIONS nobodyKnowsThis:opaquecontent SIP/2.0",
        OPTIONS_CSEQ,
        response_status=416,
        check=lambda m: not m.uri.is_sip and m.uri.scheme == b"nobodyknowsthis",
    ),
    make_case(
        "novelsc",
        "3.3.3",
        0,
        "OPTIONS soap.beep://192.0.2.103:3002 SIP/2.0",
        OPTIONS_CSEQ,
        response_status=416,
        check=lambda m: not m.uri.is_sip and m.uri.host == b"",
    ),
    make_case(
        "unksm2",
        "3.3.4",
        0,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nContact: <name:Ann_Tester>\nl: 0\n",
        swap=("To: <sip:ben@example.com>", "To: <isbn:2983792873>"),
        response_status=404,
    ),
    make_case(
        "bext01",
        "3.3.5",
        0,
        OPTIONS,
        "Require: nothingSupportsThis, norThis\nProxy-Require: nor-this\n" + OPTIONS_CSEQ,
        response_status=420,
        check=lambda m: m.values(h.REQUIRE) == [b"nothingSupportsThis", b"norThis"],
    ),
    make_case(
        "invut", "3.3.6", 0, INVITE, "CSeq: 8 INVITE\nContent-Type: application/unknown\nl: {length}\n", b"<audio/>\n"
    ),
    make_case(
        "regaut01",
        "3.3.7",
        0,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nAuthorization: NoOneKnowsThisScheme opaque-data=here\nContact: <sip:a@h>\nl: 0\n",
        response_status=401,
    ),
    make_case("multi01", "3.3.8", 400, INVITE, "Call-ID: second@host7.example.net\nCSeq: 59 INVITE\n" + INVITE_CSEQ),
    make_case(
        "mcl01", "3.3.9", 400, OPTIONS, "Content-Length: 13\nCSeq: 8 OPTIONS\nContent-Length: 5\n", b"Body of bytes"
    ),
    make_case(
        "bcast",
        "3.3.10",
        0,
        "SIP/2.0 200 OK",
        "Via: SIP/2.0/UDP 255.255.255.255;branch=z9hG4bKb\n" + INVITE_CSEQ,
        response_status=-1,
    ),
    make_case(
        "zeromf",
        "3.3.11",
        0,
        OPTIONS,
        OPTIONS_CSEQ,
        swap=("Max-Forwards: 70", "Max-Forwards: 0"),
        response_status=483,
        check=lambda m: m.max_forwards == 0,
    ),
    make_case(
        "cparam01",
        "3.3.12",
        0,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nContact: sip:+12125550123@gw1.example.net;unknownparam\nl: 0\n",
        check=lambda m: contact(m) == b"sip:+12125550123@gw1.example.net",
    ),
    make_case(
        "cparam02",
        "3.3.13",
        0,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nContact: <sip:+12125550123@gw1.example.net;unknownparam>\nl: 0\n",
        check=lambda m: parse_uri(contact(m)).params == b"unknownparam",
    ),
    make_case(
        "regescrt",
        "3.3.14",
        0,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nContact: <sip:ann@example.net?Route=%3Csip:x.example.com%3E>\nl: 0\n",
        check=lambda m: parse_uri(contact(m)).headers == b"Route=%3Csip:x.example.com%3E",
    ),
    make_case(
        "sdp01",
        "3.3.15",
        0,
        INVITE,
        "Accept: text/nobodyKnowsThis\nCSeq: 8 INVITE\nContent-Type: application/sdp\nl: {length}\n",
        SDP,
    ),
    Case(
        "inv2543",
        "3.4.1",
        0,
        wire(
            """
INVITE sip:ben@example.com SIP/2.0
Via: SIP/2.0/UDP old.example.com
From: <sip:ann@example.net>
To: Old Ben <sip:ben@example.com>
Call-ID: 26@old.example.com
CSeq: 3 INVITE
Content-Type: application/sdp
Subject: an old conversation
""",
            SDP,
        ),
        check=lambda m: m.branch == b"" and m.from_tag == b"" and m.body == SDP and m.max_forwards == -1,
    ),
]
