"""Run-time helpers for headers, NAT, media and dialogs."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from workers.convert.runtime.access import is_myself
from workers.convert.runtime.values import is_within, name_addr

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = True


def set_dialog_timeout(request: sipherd.Request, seconds: int) -> None:
    """Limit the duration of the call; 0 changes nothing."""
    if seconds > 0 and request.dialog:
        request.dialog.set_timeout(seconds)
    elif seconds > 0 and request.method == "INVITE" and not request.in_dialog:
        request.create_dialog(timeout=seconds)


def header_pairs(text: str) -> list[tuple[str, str]]:
    """Split header lines into their names and values."""
    lines = (each.partition(":") for each in re.sub(r"\r?\n[ \t]+", " ", text).split("\n"))
    return [(name.strip(), value.strip()) for name, colon, value in lines if colon]


def insert_header(message: sipherd.Request | sipherd.Reply, name: str, value: str) -> None:
    """Implement `insert_hf()`: add a header line above all existing lines with that name."""
    existing = message.headers.get_all(name)
    message.headers[name] = value
    for each in existing:
        message.headers.append(name, each)


def remove_received(message: sipherd.Request | sipherd.Reply, names: list[str]) -> bool:
    """Implement `remove_hf()`: remove received header lines, but keep those that the policy
    added.
    """
    headers, received = message.headers, message.received.headers
    for name in names:
        added = headers.get_all(name)
        for value in received.get_all(name):
            if value in added:
                added.remove(value)
        del headers[name]
        for value in added:
            headers.add(name, value)
    return any(name in received for name in names)


def is_first_hop(request: sipherd.Request, reply: sipherd.Reply) -> bool:
    """Implement `is_first_hop()` for a response: True if the top Record-Route is ours or absent."""
    route = reply.received.headers.get("Record-Route")
    return route is None or is_myself(request, name_addr(route, "uri") or "")


def is_nat_contact(request: sipherd.Request) -> bool:
    """Return True if lookup() has found a contact behind NAT."""
    return bool(getattr(request.values.get("destination"), "behind_nat", False))


def nat_test(message: sipherd.Snapshot, source: sipherd.Address | None, tests: int) -> bool:
    """Implement `nat_uac_test()`: True if a test in the Kamailio bit mask `tests` detects NAT."""
    if source is None:
        return False
    if (tests & 16 and (message.via_port or 5060) != source.port) or (
        tests & 2 and message.via_host != source.host
    ):
        return True
    private = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "192.0.0.0/29")
    contact = message.contact_uri
    host, port = (contact.host, contact.port) if contact else ("", None)
    media = re.findall(r"(?m)^c=IN IP4 ([0-9.]+)", message.text) if tests & 8 else []
    return bool(
        (tests & 1 and is_within(host, *private))
        or (tests & 4 and is_within(message.via_host, *private))
        or (media and any(is_within(each, *private) for each in media))
        or (tests & 32 and is_within(source.host, *private))
        or (tests & 64 and source.transport in ("ws", "wss"))
        or (tests & 128 and host and (port or 5060) != source.port)
        or (tests & 1024 and host and host != source.host)
    )


def rtpengine_options(flags: str) -> dict[str, Any]:
    """Return the arguments of `anchor_media()` for rtpengine's flags."""
    options: dict[str, Any] = {}
    for profile, pattern in (
        ("rtp", "(RTP/)?AVP|RTP"),
        ("srtp", "RTP/SAVP|SRTP"),
        ("webrtc", ".*/SAVPF"),
    ):
        if any(re.fullmatch(pattern, each, re.I) for each in flags.split()):
            options["callee"] = profile
    ends = r"(?<!\S)(?:direction=|in-iface=|out-iface=|(?=(?:in|ex)ternal\b))(\S+)"
    if len(networks := re.findall(ends, flags)) == 2:
        options["networks"] = tuple(
            networks[:: -1 if re.search("out-iface.*in-iface", flags) else 1]
        )
    codecs = re.findall(r"transcode[=-](\w+)", flags)
    if codecs and re.search("codec-(mask|strip)[=-]all", flags):
        options["codecs"] = codecs
    if re.search(r"record-call(=on|=yes)?(?!\S)", flags, re.I):
        options["record"] = True
    return options


def media_options(request: sipherd.Request, **options: Any) -> dict[str, Any]:
    """Merge `options` into the request's stored `anchor_media()` arguments and return the
    result.
    """
    request.values["media"] = request.values.get("media", {}) | options
    return dict(request.values["media"])


def fix_nated_sdp(sdp: sipherd.Sdp, lines: str, address: str) -> None:
    """Implement `fix_nated_sdp()`: write `address` into the SDP lines named by `lines` ("c", "o" or
    both). The hold address 0.0.0.0 is left unchanged.
    """
    starts = f"[{lines}]=" + "|a=rtcp:" * (IS_KAMAILIO and "c" in lines)
    pattern = rf"(?m)^((?:{starts}).*IN IP4 )(?!0\.0\.0\.0)\S+"
    sdp.text = re.sub(pattern, rf"\g<1>{address}", sdp.text)
