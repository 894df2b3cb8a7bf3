"""Original messages modelled on RFC 4475 §3.1.2: rejected, unless harmless to a proxy."""

from tests.support.torture.message_builder import INVITE, INVITE_CSEQ, OPTIONS, OPTIONS_CSEQ, SDP, make_case

INVALID = [
    make_case(
        "badinv01",
        "3.1.2.1",
        400,
        INVITE,
        INVITE_CSEQ + 'Contact: "Joe" <sip:joe@example.org>;;;;\n',
        swap=("5062;branch=z9hG4bK-badinv01", "5062;;,;,,"),
    ),
    make_case("clerr", "3.1.2.2", 400, INVITE, "CSeq: 8 INVITE\nContent-Length: 9999\n", SDP),
    make_case("ncl", "3.1.2.3", 400, INVITE, "CSeq: 8 INVITE\nContent-Length: -999\n", SDP),
    make_case(
        "scalar02",
        "3.1.2.4",
        400,
        "REGISTER sip:example.com SIP/2.0",
        """
CSeq: 36893488147419103232 REGISTER
Expires: 1000000000000000000000000000000000
Contact: <sip:ann@host7.example.net>;expires=280297596632815
Content-Length: 0
""",
        swap=("Max-Forwards: 70", "Max-Forwards: 300"),
    ),
    make_case(
        "scalarlg",
        "3.1.2.5",
        400,
        "SIP/2.0 503 Service Unavailable",
        "CSeq: 9292394834772304023312 OPTIONS\nRetry-After: 949302838503028349304023988\n"
        'Warning: 1812 overture "In Progress"\nContent-Length: 0\n',
    ),
    make_case("quotbal", "3.1.2.6", 400, INVITE, INVITE_CSEQ, swap=("To: <sip:ben", 'To: "Mr. Ben <sip:ben')),
    make_case("ltgtruri", "3.1.2.7", 400, "INVITE <sip:ben@example.com> SIP/2.0", INVITE_CSEQ),
    make_case("lwsruri", "3.1.2.8", 400, "INVITE sip:ben@example.com; lr SIP/2.0", INVITE_CSEQ),
    make_case("lwsstart", "3.1.2.9", 400, "INVITE  sip:ben@example.com  SIP/2.0", INVITE_CSEQ),
    make_case("trws", "3.1.2.10", 0, "OPTIONS sip:ben@example.com SIP/2.0  ", OPTIONS_CSEQ),
    make_case(
        "escruri",
        "3.1.2.11",
        0,
        "INVITE sip:ben@example.com?Route=%3Csip:x.example.com%3E SIP/2.0",
        INVITE_CSEQ,
        check=lambda m: m.request_uri == b"sip:ben@example.com" and m.uri.headers == b"",
    ),
    # A proxy does not interpret Date, so it is accepted and forwarded.
    make_case("baddate", "3.1.2.12", 0, INVITE, "Date: Fri, 01 Jan 2010 16:00:00 EST\n" + INVITE_CSEQ),
    make_case(
        "regbadct",
        "3.1.2.13",
        400,
        "REGISTER sip:example.com SIP/2.0",
        "CSeq: 8 REGISTER\nContact: sip:ann@example.net?Route=%3Csip:x.example.com%3E\nl: 0\n",
    ),
    make_case(
        "badaspec",
        "3.1.2.14",
        400,
        OPTIONS,
        OPTIONS_CSEQ,
        swap=("To: <sip:ben@example.com>", 'To: "B, B" < sip:ben@example.com >'),
    ),
    make_case(
        "baddn",
        "3.1.2.15",
        0,
        OPTIONS,
        OPTIONS_CSEQ,
        swap=("From: <", "From: Bell, Ann <"),
        check=lambda m: m.from_addr.display == b"Bell, Ann",
    ),
    make_case("badvers", "3.1.2.16", 505, "OPTIONS sip:ben@example.com SIP/7.0", OPTIONS_CSEQ),
    make_case("mismatch01", "3.1.2.17", 400, OPTIONS, INVITE_CSEQ),
    make_case("mismatch02", "3.1.2.18", 400, "NEWMETHOD sip:ben@example.com SIP/2.0", INVITE_CSEQ),
    make_case("bigcode", "3.1.2.19", 400, "SIP/2.0 4294967301 better not break", INVITE_CSEQ),
]
