"""Via branches, Route cookies and tags, signed with the cluster secret (rule R4 in ARCHITECTURE.md).

The branch of a forwarded request is

    z9hG4bK <mac: 16 hex> <loop: 8 hex> <target: 8 hex>

`loop` hashes the fields that determine routing (RFC 5393 §4.2), and `target` the branch's target.
`mac` covers the incoming branch, Call-ID, CSeq number, source host and the other two parts. Any
worker or node therefore computes the same branch for the same request. A response with a valid MAC
belongs to a request that we forwarded, and is sent only to that source host.
"""

from __future__ import annotations

import hmac

import cython
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from proxy.constants import OWN_VIA_BRANCH_LENGTH, VIA_BRANCH_MAGIC_COOKIE
from proxy.core.signing.siphash import SipHash, siphash
from proxy.sip.message import Message

if not cython.compiled:

    def _format_branch(mac: int, suffix: int) -> bytes:
        """Format a Via branch from its MAC and suffix."""
        return VIA_BRANCH_MAGIC_COOKIE + b"%016x%016x" % (mac, suffix)

    def _hex16(number: int) -> bytes:
        """Return a 64-bit number as sixteen hex digits."""
        return b"%016x" % number

    def matches_hex16(p: bytes, offset: int, number: int) -> bool:
        """Return True if the sixteen characters at `offset` are the hex digits of `number`."""
        return p[offset : offset + 16] == b"%016x" % number


# When compiled, a literal of more than 31 bits would be a slow Python integer.
_LOW_32_BITS = 0xFFFFFFFF
# Domain separation bits, placed above the length fields; a branch MAC has none of them. released_tokens.py has two.
_ROUTE_COOKIE_MAC_DOMAIN_SEPARATOR = 1 << 62
_FLOW_TOKEN_MAC_DOMAIN_SEPARATOR = 1 << 62 | 1 << 61
_TO_TAG_MAC_DOMAIN_SEPARATOR = 2 << 62
_OWN_BRANCH_MAC_DOMAIN_SEPARATOR = 3 << 62
_MAGIC_COOKIE = VIA_BRANCH_MAGIC_COOKIE
_shared_hasher = SipHash()


def format_fixed_width_hex(value: int, width: int) -> bytes:
    """Return the lowest `width` hex digits of a number; `width` is at most 16."""
    text = _hex16(value)
    return text if width == 16 else text[16 - width :]


class BranchAndRouteSigner:
    """The signer of the Via branches, Route cookies and tags that this server puts into messages.

    Any worker or node with the same secret, which has 16 or more bytes, can verify them without
    stored state.
    """

    def __init__(self, secret: bytes) -> None:
        if len(secret) < 16:
            raise ValueError("the secret must have at least 16 bytes")
        self.mac_key_first_half = siphash(0x627A6E6368, 1, 0, secret)
        self.mac_key_second_half = siphash(0x627A6E6368, 2, 0, secret)
        # keys for hashes that only distinguish values and never authenticate on their own
        self.hash_key_first_half = siphash(0x627A6E6368, 3, 0, secret)
        self.hash_key_second_half = siphash(0x627A6E6368, 4, 0, secret)
        self.token_cipher = AESSIV(hmac.digest(secret, b"sipherd: token key", "sha256"))
        # set by `select_token_cipher` (released_tokens.py)
        self.cipher_switch_time = 0
        self.issues_released_tokens = False
        # Caches for a call's later messages: masked Call-IDs and tags, and decrypted tokens.
        self.encrypted_call_id_and_tag_cache: dict[bytes, bytes] = {}
        self.decrypted_token_cache: dict[bytes, tuple[bytes, list[bytes]]] = {}

    def loop_hash(self, request: Message, request_uri: bytes, routes: bytes) -> int:
        """Return a 32-bit hash of the request fields that determine routing, for loop detection (RFC 5393 §4.2.1).

        The To tag is excluded, because the ACK for a failed INVITE has one and must get the
        INVITE's branch.
        """
        hasher = _shared_hasher
        hasher.reset_with_key(self.hash_key_first_half, self.hash_key_second_half, True)
        hasher.add_number(request.cseq | len(request_uri) << 32)
        hasher.add_number(len(routes) | len(request.from_tag) << 32)
        hasher.add_bytes(request_uri)
        if routes:
            hasher.add_bytes(routes)
        hasher.add_bytes(request.from_tag)
        hasher.add_bytes(request.call_id)
        return hasher.finalize() & _LOW_32_BITS

    def hash_target_for_via_branch(self, uri: bytes, received_address: bytes, path: bytes, attempt: int) -> int:
        """Return the 32-bit hash that makes the Via branch differ for each target and attempt.

        It includes the contact's Path, so that the outbound flows of one phone (RFC 5626) get
        different branches.
        """
        hasher = _shared_hasher
        hasher.reset_with_key(self.hash_key_second_half, self.hash_key_first_half, True)
        hasher.add_number(attempt | len(uri) << 32)
        hasher.add_bytes(uri)
        if received_address or path:
            hasher.add_number(len(received_address))
            hasher.add_bytes(received_address)
            hasher.add_bytes(path)
        return hasher.finalize() & _LOW_32_BITS

    def make_via_branch(self, request: Message, source_host_id: bytes, loop_hash: int, target_hash: int) -> bytes:
        """Return the signed Via branch parameter with which `request` is forwarded.

        `source_host_id` identifies the source host. The arguments `loop_hash` and `target_hash` are
        the results of the methods with the same names.

        Every worker and node computes the same branch for the same input. An ACK or CANCEL gets the
        same branch as its INVITE.
        """
        suffix = loop_hash << 32 | target_hash
        return _format_branch(self._branch_mac(request.branch, source_host_id, request, suffix), suffix)

    def verify_via_branch(
        self, branch: bytes, second_via_branch: bytes, source_host_id: bytes, response: Message
    ) -> bool:
        """Return True if the top Via branch of a response carries this cluster's signature.

        `second_via_branch` is the branch of the second Via, and `source_host_id` identifies the
        host from which the request came. Both are covered by the signature.
        """
        if len(branch) != OWN_VIA_BRANCH_LENGTH:
            return False
        try:
            suffix = int(branch[23:], 16)
        except (ValueError, OverflowError):  # when compiled, a minus sign raises OverflowError
            return False
        return matches_hex16(
            branch, len(_MAGIC_COOKIE), self._branch_mac(second_via_branch, source_host_id, response, suffix)
        )

    def _branch_mac(self, branch: bytes, origin: bytes, message: Message, suffix: int) -> int:
        hasher = _shared_hasher
        hasher.reset_with_key(self.mac_key_first_half, self.mac_key_second_half, False)
        # `origin` is an IP address, so its length fits into 8 bits
        hasher.add_number(message.cseq | len(branch) << 32 | len(origin) << 56)
        hasher.add_number(suffix)
        hasher.add_bytes(branch)
        hasher.add_bytes(origin)
        hasher.add_bytes(message.call_id)
        return hasher.finalize()

    def sign_record_route(self, call_id: bytes, caller_tag: bytes, dialog_id: bytes = b"") -> bytes:
        """Return the signature (cookie) that this server puts into its Record-Route for a dialog.

        It proves that an in-dialog request belongs to a call routed here, and authenticates the
        dialog ID.
        """
        return _hex16(self._route_signature_mac(call_id, caller_tag, dialog_id))

    def verify_record_route_signature(
        self, data: bytes, offset: int, call_id: bytes, caller_tag: bytes, dialog_id: bytes
    ) -> bool:
        """Return True if the 16 characters at `offset` are this server's Route signature for a dialog."""
        return matches_hex16(data, offset, self._route_signature_mac(call_id, caller_tag, dialog_id))

    def _route_signature_mac(self, call_id: bytes, caller_tag: bytes, dialog_id: bytes) -> int:
        hasher = _shared_hasher
        hasher.reset_with_key(self.mac_key_first_half, self.mac_key_second_half, False)
        hasher.add_number(_ROUTE_COOKIE_MAC_DOMAIN_SEPARATOR | len(call_id) | len(caller_tag) << 24)
        hasher.add_bytes(call_id)
        hasher.add_bytes(caller_tag)
        if dialog_id:
            hasher.add_bytes(dialog_id)
        return hasher.finalize()

    def flow_token_mac(self, call_id: bytes, host: bytes, port: int, nat_address: bytes) -> int:
        """Return the MAC that signs a flow token.

        It binds a Contact's host and port to the party's NAT address, for one Call-ID.
        """
        hasher = _shared_hasher
        hasher.reset_with_key(self.mac_key_first_half, self.mac_key_second_half, False)
        hasher.add_number(_FLOW_TOKEN_MAC_DOMAIN_SEPARATOR | port | len(call_id) << 16 | len(host) << 40)
        hasher.add_bytes(call_id)
        hasher.add_bytes(host)
        hasher.add_bytes(nat_address)
        return hasher.finalize()

    def local_to_tag(self, request: Message) -> bytes:
        """Return the To tag for a response that this server generates for `request`.

        The tag is computed from the request, so retransmissions get the same one without stored
        state. For an INVITE, the tag also lets the server recognise the ACK for its own response.
        """
        hasher = _shared_hasher
        if request.data[request.start] != ord("I") and request.data[request.start] != ord("A"):
            hasher.reset_with_key(self.hash_key_first_half, self.hash_key_second_half, True)
            hasher.add_number(_TO_TAG_MAC_DOMAIN_SEPARATOR | len(request.call_id))
            hasher.add_bytes(request.call_id)
            return _hex16(hasher.finalize())
        hasher.reset_with_key(self.mac_key_first_half, self.mac_key_second_half, False)
        hasher.add_number(_TO_TAG_MAC_DOMAIN_SEPARATOR | len(request.call_id) | len(request.from_tag) << 24)
        hasher.add_bytes(request.call_id)
        hasher.add_bytes(request.from_tag)
        hasher.add_bytes(request.branch)
        return _hex16(hasher.finalize())

    def via_branch_for_own_request(self, request_id: bytes) -> bytes:
        """Return the Via branch for a request that this server originates.

        It is derived from `request_id`, a string that identifies the request. A request that is
        resent after a crash thus looks like a retransmission.
        """
        return _MAGIC_COOKIE + _hex16(
            siphash(self.mac_key_first_half, self.mac_key_second_half, _OWN_BRANCH_MAC_DOMAIN_SEPARATOR, request_id)
        )
