"""Valid SIP message templates and a seeded mutator for fuzzing."""

from __future__ import annotations

import random
import re
from collections.abc import Callable

from loadtests.nodes.servers import DOMAIN

_MESSAGE_NUMBER_PLACEHOLDER = b"%NUMBER%"  # eight bytes, replaced by a number of eight digits
SDP = b"v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\nm=audio 9 RTP/AVP 0\r\n"
_FUZZ_TOKENS = [
    b"\0",
    b"\r",
    b"\n",
    b"\r\n",
    b"\r\n\r\n",
    b"\t",
    b" ",
    b"  ",
    b":",
    b";",
    b",",
    b"<",
    b">",
    b'"',
    b"\\",
    b"%00",
    b"%",
    b"@",
    b"=",
    b"?",
    b"&",
    b"*",
    b"[::1]",
    b"[",
    b"]",
    b"sip:",
    b"sips:",
    b"tel:+1",
    b";lr",
    b";tag=",
    b";branch=z9hG4bK",
    b";rport",
    b";maddr=127.0.0.1",
    b"SIP/2.0",
    b"SIP/3.0",
    b"\xff\xfe",
    b"\xc0\xaf",
    b"\xf0\x9f\x93\x9e",
    b"'; DROP TABLE location;--",
    b"INVITE",
    b"ACK",
    b"CANCEL",
    b"REGISTER",
    b"Content-Length: 99999\r\n",
    b"l: 5\r\n",
    b"Via: SIP/2.0/UDP 127.0.0.1;branch=z9hG4bKx\r\n",
    b"Route: <sip:127.0.0.1;lr>\r\n",
    b"Contact: *\r\n",
    b"Expires: 0\r\n",
    b"Max-Forwards: 0\r\n",
    b"Proxy-Require: x\r\n",
]
_FUZZ_NUMBERS = [
    b"0",
    b"-1",
    b"+5",
    b"00",
    b"1e9",
    b"0x10",
    b"255",
    b"256",
    b"65535",
    b"65536",
    b"2147483647",
    b"2147483648",
    b"4294967295",
    b"4294967296",
    b"18446744073709551616",
    b"9" * 40,
    b"",
]
_COMPACT_HEADER_NAMES = {
    b"Via": b"v",
    b"From": b"f",
    b"To": b"t",
    b"Call-ID": b"i",
    b"Contact": b"m",
    b"Content-Length": b"l",
    b"Content-Type": b"c",
    b"Supported": b"k",
}


def build_request_template(
    method: str, user: str, local: str, extra: str = "", body: bytes = b"", uri: str = ""
) -> bytes:
    """Build a valid SIP request for the fuzzer to mutate.

    Its Call-ID, branch, tag and CSeq contain `%NUMBER%`, which `build_message_from_template` fills
    in. `user` is the To user, `local` is the sender's `host:port`, and `extra` holds additional
    header lines ending in CRLF.
    """
    aor, mark = f"sip:{user}@{DOMAIN}", _MESSAGE_NUMBER_PLACEHOLDER.decode()
    kind = "Content-Type: application/sdp\r\n" if body else ""
    target = uri or (f"sip:{DOMAIN}" if method in {"REGISTER", "OPTIONS"} else aor)
    return (
        f"{method} {target} SIP/2.0\r\nVia: SIP/2.0/UDP {local};branch=z9hG4bKm{mark};rport\r\n"
        f'Max-Forwards: 70\r\nFrom: "Mutant" <sip:mutant@{DOMAIN}>;tag=m{mark}\r\nTo: <{aor}>\r\n'
        f"Call-ID: mutant-{mark}@{local}\r\nCSeq: {mark} {method}\r\n{extra}{kind}"
        f"Content-Length: {len(body)}\r\n\r\n"
    ).encode() + body


def build_message_from_template(template: bytes, message_number: int) -> bytes:
    """Make a unique message from a template by replacing each `%NUMBER%` with eight digits derived
    from `message_number`.
    """
    return template.replace(_MESSAGE_NUMBER_PLACEHOLDER, b"%08d" % (10_000_000 + message_number))


def build_template_corpus(local: str, server: str) -> list[bytes]:
    """Return the valid SIP messages that the fuzzer mutates, one or more of each kind. `local` and
    `server` are the `host:port` of the sender and of the server.
    """
    mark = _MESSAGE_NUMBER_PLACEHOLDER.decode()
    contact = f"Contact: <sip:mutant@{local}>\r\n"
    many_contacts = f"Contact: <sip:a@{local}>;q=0.5, <sip:b@{local};x=%41>;expires=60;q=1.0\r\nExpires: 600\r\n"
    routes = f"Route: <sip:{server};lr>\r\nRecord-Route: <sip:{server};lr>\r\n"
    via = f"Via: SIP/2.0/UDP {server};branch=z9hG4bKm{mark}\r\n"
    in_dialog = build_request_template("BYE", "callee", local, routes, uri=f"sip:callee@{local}")
    return [
        build_request_template("REGISTER", f"m{mark}", local, contact + "Expires: 3600\r\n"),
        build_request_template("REGISTER", "mutant", local, many_contacts),
        build_request_template("REGISTER", "mutant", local, "Contact: *\r\nExpires: 0\r\n"),
        build_request_template("INVITE", "callee", local, contact, SDP),
        build_request_template("INVITE", "nobody", local, contact, SDP),
        build_request_template("OPTIONS", "x", local, "Accept: application/sdp\r\nSupported: path\r\n"),
        build_request_template("MESSAGE", "callee", local, body=b"hello"),
        build_request_template("ACK", "callee", local, routes),
        build_request_template("CANCEL", "callee", local),
        in_dialog.replace(b"callee@" + DOMAIN.encode() + b">", b"callee@x>;tag=t"),
        (
            f"SIP/2.0 200 OK\r\n{via}Via: SIP/2.0/UDP {local};branch=z9hG4bKr{mark};rport=5\r\n"
            f"From: <sip:a@{DOMAIN}>;tag=1\r\nTo: <sip:b@{DOMAIN}>;tag=2\r\nCall-ID: r{mark}\r\n"
            f"CSeq: 1 INVITE\r\n{contact}Content-Length: 0\r\n\r\n"
        ).encode(),
        (
            f"SIP/2.0 180 Ringing\r\nv: SIP/2.0/UDP {server};branch=z9hG4bKq{mark}, SIP/2.0/UDP "
            f"{local};branch=z9hG4bKp{mark}\r\nf: <sip:a@{DOMAIN}>;tag=1\r\nt: <sip:b@{DOMAIN}>\r\n"
            f"i: p{mark}\r\nCSeq: 1 INVITE\r\nl: 0\r\n\r\n"
        ).encode(),
        b"\0\1\0\0\x21\x12\xa4\x42abcd" + _MESSAGE_NUMBER_PLACEHOLDER,
    ]


class SipMessageFuzzer:
    """A message fuzzer. The same seed produces the same mutations."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.mutations: list[Callable[[bytearray], bytes | bytearray]] = [
            self._flip_bits,
            self._replace_bytes,
            self._delete_span,
            self._repeat_span,
            self._insert_token,
            self._insert_token,
            self._change_number,
            self._change_number,
            self._drop_line,
            self._repeat_line,
            self._swap_lines,
            self.truncate,
            self._use_compact_header_name,
            self._add_space_before_colon,
            self._fold_line,
            self._use_bare_line_endings,
            self._insert_long_filler,
        ]

    def mutate(self, message: bytes, message_to_splice_in: bytes) -> bytes:
        """Apply one to four mutations to a message, sometimes after splicing in `message_to_splice_in`."""
        rng = self.rng
        mutated: bytes | bytearray = message
        if rng.random() < 0.08:
            cut = rng.randrange(len(message))
            mutated = message[:cut] + message_to_splice_in[rng.randrange(len(message_to_splice_in)) :]
        for _ in range(rng.choice((1, 1, 1, 2, 2, 3, 4))):
            if mutated:
                mutated = rng.choice(self.mutations)(bytearray(mutated))
        return bytes(mutated[:65_507])

    def _random_span(self, data: bytearray, max_length: int = 60) -> tuple[int, int]:
        start = self.rng.randrange(len(data))
        return start, min(len(data), start + self.rng.randint(1, max_length))

    def _flip_bits(self, data: bytearray) -> bytearray:
        for _ in range(self.rng.randint(1, 4)):
            data[self.rng.randrange(len(data))] ^= 1 << self.rng.randrange(8)
        return data

    def _replace_bytes(self, data: bytearray) -> bytearray:
        start, end = self._random_span(data, 8)
        data[start:end] = self.rng.randbytes(end - start)
        return data

    def _delete_span(self, data: bytearray) -> bytearray:
        start, end = self._random_span(data)
        del data[start:end]
        return data

    def _repeat_span(self, data: bytearray) -> bytearray:
        start, end = self._random_span(data)
        data[end:end] = data[start:end] * self.rng.randint(1, 5)
        return data

    def _insert_token(self, data: bytearray) -> bytearray:
        position = self.rng.randrange(len(data) + 1)
        data[position:position] = self.rng.choice(_FUZZ_TOKENS)
        return data

    def _change_number(self, data: bytearray) -> bytearray:
        matches = list(re.finditer(rb"\d+", data))
        if matches:
            start, end = self.rng.choice(matches).span()
            data[start:end] = self.rng.choice(_FUZZ_NUMBERS)
        return data

    def _split_message_into_lines(self, data: bytearray) -> list[bytes]:
        return bytes(data).split(b"\r\n")

    def _drop_line(self, data: bytearray) -> bytes:
        lines = self._split_message_into_lines(data)
        del lines[self.rng.randrange(len(lines))]
        return b"\r\n".join(lines)

    def _repeat_line(self, data: bytearray) -> bytes:
        lines = self._split_message_into_lines(data)
        index = self.rng.randrange(len(lines))
        lines[index:index] = [lines[index]] * self.rng.choice((1, 1, 2, 10, 100))
        return b"\r\n".join(lines)

    def _swap_lines(self, data: bytearray) -> bytes:
        lines = self._split_message_into_lines(data)
        a, b = self.rng.randrange(len(lines)), self.rng.randrange(len(lines))
        lines[a], lines[b] = lines[b], lines[a]
        return b"\r\n".join(lines)

    def truncate(self, data: bytearray) -> bytearray:
        return data[: self.rng.randrange(len(data))]

    def _use_compact_header_name(self, data: bytearray) -> bytes:
        name = self.rng.choice(list(_COMPACT_HEADER_NAMES))
        return bytes(data).replace(b"\r\n" + name + b":", b"\r\n" + _COMPACT_HEADER_NAMES[name] + b":")

    def _add_space_before_colon(self, data: bytearray) -> bytes:
        space = self.rng.choice((b" :", b"\t:", b"\0:", b"\x0b:", b" \r\n :"))
        return bytes(data).replace(b":", space, self.rng.randint(1, 6))

    def _fold_line(self, data: bytearray) -> bytes:
        separator = self.rng.choice((b" ", b";", b","))
        return bytes(data).replace(separator, b"\r\n " + separator, self.rng.randint(1, 5))

    def _use_bare_line_endings(self, data: bytearray) -> bytes:
        end = self.rng.choice((b"\n", b"\r"))
        return bytes(data).replace(b"\r\n", end, self.rng.randint(1, 20))

    def _insert_long_filler(self, data: bytearray) -> bytearray:
        position = self.rng.randrange(len(data) + 1)
        size = self.rng.choice((300, 1_500, 5_000, 20_000, 60_000))
        filler = self.rng.choice((b"A", b"%41", b";a=b", b"X: y\r\n", b"\r\n ", b"<"))
        data[position:position] = filler * size
        return data


HOST_PATTERN = re.compile(rb"(?i)sips?:([^\s;>,?\"]*)|/udp\s+([^\s;,]+)|(?:maddr|received)=([^\s;>,]*)")


def contains_only_local_hosts(data: bytes) -> bool:
    """Return True if every host in a message is local to the test, so that it is safe to send
    without a private network namespace.
    """
    for groups in HOST_PATTERN.findall(data):
        host = next((group for group in groups if group), b"").rpartition(b"@")[2]
        name = host.rpartition(b":")[0] or host
        if name not in {b"", b"127.0.0.1", b"[::1]", b"x", DOMAIN.encode()}:
            return False
    return True
