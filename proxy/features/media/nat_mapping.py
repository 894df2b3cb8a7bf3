"""Passes the public RTP address of a party behind NAT on to a call's next relay session.

A relay learns that address from the party's packets, so a new session could not reach a party that only listens.
A mapping is `b"HOST PORT HOST PORT"`: the endpoint in the party's SDP, and the one from which its packets come.
"""

from __future__ import annotations

import re
from typing import Final

from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.optional_fields import NAT_MAPPINGS_FIELD
from proxy.features.media.rtp_activity import SessionActivity
from proxy.limits.bounds import MAX_PARTIES_WITH_STORED_SDP
from proxy.sip.sdp import parse_sdp
from proxy.sip.sdp_streams import split_sections

_CONNECTION_PATTERN: Final = re.compile(rb"(?m)^c=.*\n")
_MAX_MAPPING_BYTES: Final = 104  # two IPv6 endpoints


def load_nat_mapping(call: Dialog, relay_tag: bytes) -> bytes:
    """Return the mapping of the party with this tag at the relay; empty if none has been seen."""
    return call.get_entry(NAT_MAPPINGS_FIELD, relay_tag)


def store_nat_mappings(call: Dialog, activity: SessionActivity) -> None:
    """Store the mappings that a call's relay has learned, unless they are stored already."""
    learned = [
        (tag, b"%b %b" % (party.advertised_endpoint, party.learned_endpoint))
        for tag, party in activity.parties.items()
        if party.packets and party.learned_endpoint not in (b"", party.advertised_endpoint)
    ]
    for tag, mapping in learned[:MAX_PARTIES_WITH_STORED_SDP]:
        if len(mapping) <= _MAX_MAPPING_BYTES and len(tag) <= 0xFF and mapping != load_nat_mapping(call, tag):
            call.update(Dialog.put_entry, NAT_MAPPINGS_FIELD, tag, mapping)


def with_public_endpoint(sdp: bytes, mapping: bytes) -> bytes:
    """Return a party's SDP with the public endpoint of its audio; unchanged if it has left the mapped endpoint."""
    (head, *sections), streams = split_sections(sdp), parse_sdp(sdp).streams
    advertised, public = mapping.split()[:2], mapping.split()[2:]
    if len(public) != 2 or len(streams) != len(sections) or b"a=ice-ufrag:" in sdp:
        return sdp
    for index, stream in enumerate(streams):
        if [stream.address.encode(), b"%d" % stream.port] == advertised:
            media_line, _, rest = _CONNECTION_PATTERN.sub(b"", sections[index]).partition(b"\n")
            connection = b"c=IN %b %b\r\n" % (b"IP6" if b":" in public[0] else b"IP4", public[0])
            sections[index] = b"%b\n%b%b" % (media_line.replace(advertised[1], public[1], 1), connection, rest)
    return head + b"".join(sections)
