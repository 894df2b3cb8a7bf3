"""Chains the sessions of two bridged calls by the relay's local address instead of its advertised one.

Behind 1:1 NAT, a relay often cannot reach its own public address, because the NAT does no hairpinning. No response to
an offer has the local address, so it is learned by a query. The stored SDPs keep the advertised address.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from proxy.core.context import WorkerContext
from proxy.dialog.dialog import Dialog
from proxy.features.media.bencode import BencodeValue
from proxy.features.media.commands import call_id_at_media_relay
from proxy.features.media.relays import MediaRelayClient, NgCallback, NgResponse
from proxy.features.media.session import Link, MediaSession, decode_media_session
from proxy.sip.sdp import parse_sdp

_ADDRESS_TTL_S: Final = 60.0  # a relay may be restarted with other interfaces

_Endpoint = tuple[bytes, int]


class LinkAddresses:
    """One worker's knowledge of the local address behind each address that a relay advertises."""

    def __init__(self, worker: WorkerContext, client: MediaRelayClient) -> None:
        self._worker = worker
        self._client = client
        self.links_relays_locally = False  # `[media] private_links`
        self._local_addresses: dict[tuple[str, bytes], tuple[bytes, float]] = {}  # each with its expiry time

    def send_command(
        self, dialog: Dialog, link: Link | None, relay_name: str, command: dict[str, BencodeValue], on_done: NgCallback
    ) -> None:
        """Send a call's offer or answer to its relay. An SDP from the other call's session gets its local address."""
        sdp = command["sdp"]
        assert isinstance(sdp, bytes)
        endpoint = _find_endpoint(sdp)
        source = self._find_source(dialog, link, relay_name, endpoint) if endpoint else None
        if endpoint is None or source is None:
            self._client.send_command(relay_name, command, on_done)
            return
        (advertised, port), (source_call, source_session) = endpoint, source
        cache_key = source_session.relay_name, advertised

        def send(response: NgResponse | None = None) -> None:
            if learned := _read_local_address(response, port):
                self._local_addresses[cache_key] = learned, self._worker.now + _ADDRESS_TTL_S
            local, _ = self._local_addresses.get(cache_key, (advertised, 0.0))
            self._client.send_command(relay_name, command | {"sdp": _with_address(sdp, advertised, local)}, on_done)

        _, expires_at = self._local_addresses.get(cache_key, (b"", 0.0))
        if self._worker.now < expires_at or self._client.liveness.is_silent(source_session.relay_name):
            send()
        else:
            session_id = call_id_at_media_relay(source_call, source_session.relay_call_id_suffix)
            self._client.send_command(
                source_session.relay_name, {"command": "query", "call-id": session_id}, send, True
            )

    def _find_source(
        self, dialog: Dialog, link: Link | None, relay_name: str, endpoint: _Endpoint
    ) -> tuple[Dialog, MediaSession] | None:
        """Return the other call whose session has this endpoint; None unless its local address is to be used."""
        for call in self._list_other_calls(dialog, link):
            session = decode_media_session(call.media_relay_state)
            is_reachable = session.relay_name == relay_name or self.links_relays_locally
            is_known_as_local = session.relay_name.rpartition(":")[0].strip("[]").encode() == endpoint[0]
            endpoints = (_find_endpoint(party.rewritten_sdp) for party in session.sdp_by_tag.values())
            if is_reachable and not is_known_as_local and endpoint in endpoints:
                return call, session
        return None

    def _list_other_calls(self, dialog: Dialog, link: Link | None) -> Iterator[Dialog]:
        """Yield the calls to which a call is, or is being, bridged."""
        bridge, tracker = dialog.bridge, self._worker.dialog_tracker
        keys = [] if link is None else [link.peer_dialog_key]
        keys += [] if bridge is None else [bridge.bridged_dialog_key, bridge.transfer_dialog_key]
        for key in dict.fromkeys(keys):
            if key and tracker is not None and (call := tracker.get_dialog(key)) is not None:
                yield call


def _find_endpoint(sdp: bytes) -> _Endpoint | None:
    """Return the address and port of an SDP's first active stream."""
    return next(((each.address.encode(), each.port) for each in parse_sdp(sdp).streams if each.port), None)


def _read_local_address(response: Any, port: int) -> bytes:
    """Return the address to which the port is bound, according to a response to `query`; empty if it does not say."""
    try:
        streams = [x for leg in response[b"tags"].values() for media in leg[b"medias"] for x in media[b"streams"]]
        return next((bytes(each[b"local address"]) for each in streams if each.get(b"local port") == port), b"")
    except (AttributeError, LookupError, TypeError):
        return b""


def _with_address(sdp: bytes, old: bytes, new: bytes) -> bytes:
    pattern = rb"(?m)^((?:c=|a=rtcp:\d+ )IN IP[46] )%b(?=\s)" % re.escape(old)
    return sdp if old == new else re.sub(pattern, lambda match: match[1] + new, sdp)
