"""Run-time helpers for headers, NAT, media and dialogs."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from sipherd.converter.runtime.access import is_myself
from sipherd.converter.runtime.values import (
    decode,
    encode,
    is_ip_in_networks,
    name_addr,
    substitute,
)

if TYPE_CHECKING:
    import sipherd

    # defined by the converted policy
    IS_KAMAILIO = True


def set_dialog_timeout(request: sipherd.Request, seconds: int | None) -> None:
    """Limit the duration of the call to `seconds`. In a converted OpenSIPS script, 0 ends an
    existing dialog after one second (OpenSIPS ends it at once). In a Kamailio script, 0 is ignored.
    """
    if seconds is None or seconds < (1 if IS_KAMAILIO or not request.dialog else 0):
        return
    if request.dialog:
        request.dialog.set_timeout(min(max(seconds, 1), 365 * 86_400))
    elif request.method == "INVITE" and not request.in_dialog:
        request.create_dialog(timeout=min(seconds, 365 * 86_400))


def parse_header_names_and_values(text: str) -> list[tuple[str, str]]:
    """Split header lines into their names and values."""
    lines = (line.partition(":") for line in re.sub(r"\r?\n[ \t]+", " ", text).split("\n"))
    return [(name.strip(), value.strip()) for name, colon, value in lines if colon]


def insert_header(message: sipherd.Request | sipherd.Reply, name: str, value: str) -> None:
    """Implement `insert_hf()`: add a header line above all existing lines with that name."""
    existing = message.headers.get_all(name)
    message.headers[name] = value
    for line in existing:
        message.headers.append(name, line)


def remove_original_headers(message: Any, original: sipherd.Snapshot, names: list[str]) -> bool:
    """Implement `remove_hf()`: remove the headers `names` as they were received. Lines that the
    policy has added are kept. `original` is the message as it was received.
    """
    headers, received = message.headers, original.headers
    for name in names:
        added = headers.get_all(name)
        for value in received.get_all(name):
            if value in added:
                added.remove(value)
        del headers[name]
        for value in added:
            headers.append(name, value)
    return any(name in received for name in names)


def substitute_header(
    message: Any, name: str, first_last_or_all: str, pattern: str, replacement: str, count: int = 1
) -> bool:
    """Implement `subst_hf()` for the first ("f"), the last ("l") or all lines of a header."""
    old = message.headers.get_all(name)
    chosen = range(len(old))[
        {"f": slice(1), "l": slice(-1, None)}.get(first_last_or_all, slice(None))
    ]
    matching = [at for at in chosen if re.search(pattern, old[at])]
    if matching:
        del message.headers[name]
        for at, value in enumerate(old):
            new = substitute(value, pattern, replacement, count) if at in matching else None
            message.headers.append(name, value if new is None else new.strip())
    return bool(matching)


def substitute_header_lines(
    message: Any, name: str, pattern: str, replacement: str, count: int = 1
) -> bool:
    """Implement `subst()` for the header `name`. The pattern is matched against the header's
    complete lines ("Name: value"). Return False if nothing matches.
    """
    old = "".join(f"{name}: {value}\r\n" for value in message.headers.get_all(name))
    new = substitute(old, pattern, replacement, count) if re.search(pattern, old) else None
    if new is not None:
        del message.headers[name]
        for line in parse_header_names_and_values(new):
            message.headers.append(*line)
    return new is not None


def substitute_body(message: Any, pattern: str, replacement: str, count: int = 1) -> bool:
    """Implement `subst_body()`. Return False if nothing matches."""
    old = decode(message.body)
    new = substitute(old, pattern, replacement, count) if re.search(pattern, old) else None
    if new is not None:
        message.replace_body(encode(new))
    return new is not None


def display_name(text: str) -> str:
    """Return a display name without its quotes and escapes."""
    return re.sub(r'\\(.)|"', r"\1", text).strip()


def replace_uri_user_or_host(uri: sipherd.Uri, **part: str) -> str:
    """Return `uri` as text, with the part given as `user=` or `host=` replaced. In a tel URI,
    `user` replaces the number and `host` is ignored.
    """
    if uri.scheme == "tel":
        return re.sub(r":[^;]*", lambda _: f":{part.get('user', uri.user)}", str(uri), count=1)
    user = part["user"].replace(" ", "%20") if "user" in part else None
    return str(uri.replace(user=user, host=part.get("host") or None, port=uri.port))


def is_first_hop(request: sipherd.Request, reply: sipherd.Reply) -> bool:
    """Implement `is_first_hop()` for a response: True if the top Record-Route is ours or absent."""
    route = reply.received.headers.get("Record-Route")
    return route is None or is_myself(request, name_addr(route, "uri") or "")


def branch_flags_key(user: str, contact: sipherd.Uri) -> str:
    """Return the key under which the table `branch_flags` stores the flags of a user's contact."""
    return f"{user.lower()} {contact.host} {contact.port}"


def save_binding_with_flags(request: sipherd.Request, **flags: Any) -> bool:
    """Implement the registrar's `save()`, and also store the branch flags that are set. They are
    kept for the registered contact in the script table `branch_flags`.
    """
    contact = request.received.contact_uri
    if not request.save():
        return False
    if contact:
        key = branch_flags_key(request.received.to_uri.user, contact)
        if names := " ".join(name for name, is_set in flags.items() if is_set):
            request.table("branch_flags").set(key, names, seconds=7 * 86_400)
        else:
            request.table("branch_flags").remove(key)
    return True


def save_binding_with_nat_flag(request: sipherd.Request, **flag: Any) -> bool:
    """Implement `save()` with only the NAT flag. A binding behind NAT has that flag anyway, which
    saves the cost of storing it.
    """
    return request.save() if request.behind_nat else save_binding_with_flags(request, **flag)


def find_registered_contact_for_target(request: sipherd.Request, target: Any) -> Any:
    """Return the registered contact whose branch flags apply to `target`, or None. `target`
    defaults to the current destination. The contact that `lookup()` found still applies after the
    script has set `$du`. In a Kamailio script, it also applies after a branch has failed.
    """
    target = target or request.values.get("destination")
    if getattr(target, "aor", None):
        return target
    is_cleared = not IS_KAMAILIO and request.values.get("failure") is not None
    contact = request.values.get("contact")  # in a branch route, this may be any target
    return contact if contact and contact.aor and not is_cleared else None


def has_stored_branch_flag(request: sipherd.Request, name: str, target: Any = None) -> bool:
    """Return True if the branch flag `name` was set when the contact that `lookup()` found was
    registered. `save_binding_with_flags()` stores these flags.
    """
    if not (contact := find_registered_contact_for_target(request, target)):
        return False
    key = branch_flags_key(contact.aor.partition("@")[0], contact.uri)
    return name in str(request.table("branch_flags").get(key, "")).split()


def is_contact_behind_nat(request: sipherd.Request, target: Any = None) -> bool:
    """Return True if sipherd has detected that the contact from `lookup()` is behind NAT."""
    return bool(getattr(find_registered_contact_for_target(request, target), "behind_nat", False))


def nat_test(message: sipherd.Snapshot, source: sipherd.Address | None, tests: int) -> bool:
    """Implement `nat_uac_test()`: True if a test in the Kamailio bit mask `tests` detects NAT."""
    if source is None:
        return False
    if (tests & 16 and (message.via_port or 5060) != source.port) or (
        tests & 2 and message.via_host != source.host
    ):
        return True
    contact = message.contact_uri if tests & (1 | 128 | 1024) else None
    host = contact.host if contact else ""
    hosts = [host] if tests & 1 else []
    if tests & (4 | 8 | 32):
        hosts += [message.via_host] * bool(tests & 4) + [source.host] * bool(tests & 32)
        hosts += re.findall(r"(?m)^c=IN IP4 ([0-9.]+)", message.text) if tests & 8 else []
    private = ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "192.0.0.0/29")
    prefixes = (
        "10.",
        "172.",
        "192.168.",
        "100.",
        "192.0.0.",
    )  # a cheap filter before is_ip_in_networks()
    for address in hosts:
        if address.startswith(prefixes) and is_ip_in_networks(address, *private):
            return True
    return bool(
        (tests & 64 and source.transport in ("ws", "wss"))
        or (tests & 128 and contact and host and (contact.port or 5060) != source.port)
        or (tests & 1024 and host and host != source.host)
    )


def split_rtpengine_flags(flags: str) -> tuple[dict[str, Any], list[str]]:
    """Return the arguments of `anchor_media()` for rtpengine's flags, and the remaining flags."""
    patterns = {
        "callee": r"(?:transport-protocol=)?((?:UDP/TLS/)?RTP/S?AVPF?|S?RTP|AVPF?)",
        "networks": r"(?:direction=|in-iface=|out-iface=|(?=(?:in|ex)ternal$))(\S+)",
        "codecs": r"(?:codec-)?transcode[=-]([A-Za-z\d.-]{1,32}(?:/\d{1,6}){0,2})"
        r"|codec-(?:mask|strip)[=-](all)|codec-except[=-](telephone-event)",
        "record": r"(record-call)(?:=on|=yes)?",
    }
    words = flags.split()
    found = {
        name: [match[match.lastindex or 0] for word in words if (match := re.fullmatch(text, word))]
        for name, text in patterns.items()
    }
    is_secure = has_feedback = False
    for flag in found["callee"]:  # a later flag overrides an earlier one
        is_secure = is_secure if flag.startswith("AVP") else "SAVP" in flag or flag == "SRTP"
        has_feedback = has_feedback if flag.endswith("RTP") else "F" in flag or "TLS" in flag
    profile = {(False, False): "rtp", (True, False): "srtp", (True, True): "webrtc"}
    networks = found["networks"][:: -1 if re.search("out-iface.*in-iface", flags) else 1]
    codecs = [name for name in found["codecs"] if name not in ("all", "telephone-event")]
    options = {
        "callee": found["callee"] and profile.get((is_secure, has_feedback)),
        "networks": len(networks) == 2 and tuple(networks),
        "codecs": "all" in found["codecs"] and [*dict.fromkeys(codecs)],
        "record": bool(found["record"]),
    }
    options = {name: value for name, value in options.items() if value}
    converted = "|".join(patterns[name] for name in options)
    return options, [word for word in words if not re.fullmatch(converted, word)]


def rtpengine_options(flags: str) -> dict[str, Any]:
    """Return the arguments of `anchor_media()` for rtpengine's flags."""
    return split_rtpengine_flags(flags)[0]


def merge_media_relay_options(request: sipherd.Request, **options: Any) -> dict[str, Any]:
    """Merge `options` into the request's stored `anchor_media()` arguments and return the
    result.
    """
    request.values["media"] = request.values.get("media", {}) | options
    return dict(request.values["media"])


def anchor_media(request: sipherd.Request, per_branch: bool = False, **options: Any) -> None:
    """Implement `rtpengine_offer()`. The caller keeps the media profile that it offers, and without
    `callee=`, a WebRTC offer is forwarded as WebRTC.

    If the parallel branches (`per_branch`) ask for different profiles, each branch's transport
    decides between WebRTC and plain RTP.
    """
    offer = request.body
    if b"RTP/SAVPF" in offer and b"a=crypto:" not in offer:
        earlier = None if per_branch else merge_media_relay_options(request).get("callee")
        options = {"caller": "webrtc", "callee": earlier or "webrtc"} | options
    if per_branch:
        profiles = request.values.setdefault("media profiles", set())
        profiles.add(options.get("callee"))
        options |= {"callee": ""} if len(profiles) > 1 else {}
    try:
        request.anchor_media(**merge_media_relay_options(request, **options))
    except RuntimeError:
        request.log("media is not anchored, because the first attempt was not", level="warning")


def fix_nated_contact(message: Any, as_alias: bool = False) -> None:
    """Write the source address into Contact, as its host and port or as the parameter `alias`.
    Kamailio changes only the first Contact.

    The host and port stay unchanged if the message arrived over TCP, TLS or WebSocket, because
    sipherd uses them to find the connection.
    """
    if (source := message.source) is None or (source.transport != "udp" and not as_alias):
        return
    values = message.headers.get_all("Contact", split=True)
    del message.headers["Contact"]
    for at, value in enumerate(values):
        uri = name_addr(value, "uri") or ""
        if uri.lower().startswith("sip") and not (at and IS_KAMAILIO):
            new = re.sub(r"(:(?:[^@]*@)?)[^;?]+", rf"\g<1>{source}", uri, count=1)
            new = re.sub(r";maddr=[^;?]*", "", new)
            if as_alias:
                protocol = ("udp", "tcp", "tls", "sctp", "ws", "wss").index(source.transport) + 1
                alias = f";alias={'~'.join(str(source).rsplit(':', 1))}~{protocol}"
                address = re.sub(r"^((?:[^@]*@)?[^?]*).*", r"\1", uri)  # up to "?headers"
                new = address.removesuffix(alias) + alias + uri[len(address) :]
            value = value.replace(uri, new if "<" in value or not as_alias else f"<{new}>")
        message.headers.append("Contact", value)


def fix_nated_sdp(sdp: sipherd.Sdp, lines: str, address: str) -> None:
    """Implement `fix_nated_sdp()`: write `address` into the SDP lines named by `lines` ("c", "o" or
    both). The hold address 0.0.0.0 is left unchanged.
    """
    starts = f"[{lines}]=" + "|a=rtcp:" * (IS_KAMAILIO and "c" in lines)
    pattern = rf"(?m)^((?:{starts}).*IN IP4 )(?!0\.0\.0\.0)\S+"
    sdp.text = re.sub(pattern, rf"\g<1>{address}", sdp.text)
