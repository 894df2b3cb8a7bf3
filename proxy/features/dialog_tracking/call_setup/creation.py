"""Creates the dialog record of an initial INVITE."""

from __future__ import annotations

from proxy.core.context import WorkerContext
from proxy.core.forwarding import ForwardingState
from proxy.core.header_changes import contact_uri_set_by_policy
from proxy.core.loop_detection import original_via_branch_of_spiral
from proxy.core.privacy import asks_for_identity_privacy, is_anonymous_uri
from proxy.dialog.billing.account import extract_user_at_host
from proxy.dialog.dialog import Dialog
from proxy.dialog.encoding.layout import (
    FLAG_CALLER_ANONYMOUS,
    FLAG_CALLER_AUTHENTICATED,
    FLAG_CALLER_IS_GATEWAY,
    FLAG_CALLER_TLS_VERIFIED,
    FLAG_SPIRALLED,
    FLAG_STORE_CALLER_SDP,
)
from proxy.dialog.encoding.optional_fields import CALLER_ACCOUNT_FIELD
from proxy.dialog.legs.nat import caller_nat_address
from proxy.dialog.tracker import DialogTracker
from proxy.errors import BadMessage
from proxy.features.dialog_tracking.call_setup.admission import (
    DialogTableReserve,
    admit_untracked_call,
    goes_to_gateway,
    is_emergency_call,
)
from proxy.features.dialog_tracking.call_setup.identity import store_caller_id_headers
from proxy.features.dialog_tracking.call_setup.repeated_identifiers import is_record_of_other_call
from proxy.features.dialog_tracking.call_setup.replaced_calls import cancel_replaced_call
from proxy.features.dialog_tracking.in_dialog.gateway_legs import (
    store_caller_trunk,
)
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.limits.bounds import MAX_CSEQ_TO_GATEWAY, MAX_DIALOG_URI_BYTES
from proxy.limits.counters import DIALOGS_NOT_CREATED_TABLE_FULL
from proxy.registrar.lookup import Target
from proxy.shm.named_values import encode_pairs
from proxy.sip.address import Address
from proxy.sip.header_ids import DIVERSION, FROM, HISTORY_INFO, P_ASSERTED_IDENTITY, REMOTE_PARTY_ID, REPLACES, TO
from proxy.sip.headers import parse_name_addr
from proxy.sip.message import Message
from proxy.sip.uri import parse_uri

EMPTY_BYTES = b""
_MAX_UNSTORED_OPTIONS = 4_096


class DialogCreator:
    """One worker's factory of dialog records, which also rations a nearly full table."""

    def __init__(self, worker: WorkerContext, dialog_tracker: DialogTracker) -> None:
        self.worker = worker
        self.dialog_tracker = dialog_tracker
        self.trusted_addresses = worker.features[GatewayAndTrustedAddresses]
        self._table_reserve = DialogTableReserve(dialog_tracker.store)
        self._calls_before_reserve = 0
        # the options of INVITEs that got no record, because a later attempt must not lose their pings and time limit
        self._unstored_options: dict[bytes, tuple[int, int, bytes]] = {}

    def track_invite(self, forwarding_state: ForwardingState, targets: list[Target] | None, stores_sdp: bool) -> int:
        """Complete the record of an initial INVITE that is about to be forwarded. Return 0, or 503 to reject it."""
        rules = self.dialog_tracker.store.rules
        if forwarding_state.dialog is None and not rules.tracks_all_calls:
            return 0
        if (
            _prevents_own_bye(forwarding_state.message)
            and goes_to_gateway(forwarding_state, targets)
            and not is_emergency_call(forwarding_state)
        ):
            raise BadMessage("CSeq too high, or From or To too long")
        if self.create(forwarding_state, 0, 0, EMPTY_BYTES, stores_sdp):
            if forwarding_state.pending_header_changes is not None:
                self._store_rewritten_headers(forwarding_state)
            if asks_for_identity_privacy(forwarding_state.message, forwarding_state.pending_header_changes) or (
                stores_sdp and _has_identity_headers(forwarding_state.message)
            ):
                store_caller_id_headers(forwarding_state)
            return 0
        needs_record = rules.refuse_when_full or goes_to_gateway(forwarding_state, targets)
        return 0 if admit_untracked_call(forwarding_state, needs_record) else 503

    def create(
        self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes, stores_sdp: bool
    ) -> bool:
        """Create the record of an initial INVITE, or add options to it; return False if the table is full."""
        if forwarding_state.dialog is not None:  # created earlier for a profile, media relay or transfer
            if flags or lifetime_s or sharing_tag:
                forwarding_state.dialog.update_or_retry(_put_dialog_options, flags, lifetime_s, sharing_tag)
            return True
        message = forwarding_state.message
        if message.via_count > 1:
            # a spiral: the dialog created on the first pass covers this pass too
            first_branch = original_via_branch_of_spiral(forwarding_state)
            outer_dialog = (
                self.dialog_tracker.find_dialog_created_by_invite(message, first_branch) if first_branch else None
            )
            if outer_dialog is not None and outer_dialog.is_live:
                forwarding_state.dialog_id = outer_dialog.did
                outer_dialog.update_or_retry(_put_dialog_options, FLAG_SPIRALLED, 0, EMPTY_BYTES)
                return True
        if self._unstored_options and (earlier := self._unstored_options.pop(message.call_id + message.branch, None)):
            flags, lifetime_s, sharing_tag = flags | earlier[0], lifetime_s or earlier[1], sharing_tag or earlier[2]
        if self._admit(
            forwarding_state, flags | FLAG_STORE_CALLER_SDP if stores_sdp else flags, lifetime_s, sharing_tag
        ):
            return True
        if len(self._unstored_options) >= _MAX_UNSTORED_OPTIONS:
            del self._unstored_options[next(iter(self._unstored_options))]
        self._unstored_options[message.call_id + message.branch] = flags, lifetime_s, sharing_tag
        return False

    def _admit(self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes) -> bool:
        """Give a new call a record. Return False if there is no room for it."""
        if self._calls_before_reserve <= 0:
            self._calls_before_reserve = self._table_reserve.count_calls_before_reserve()
        self._calls_before_reserve -= 1
        if self._calls_before_reserve < 0 and not self._table_reserve.has_share(forwarding_state):
            self.worker.counters.add(DIALOGS_NOT_CREATED_TABLE_FULL, 1)
            return False
        dialog = self._create_record(forwarding_state, flags, lifetime_s, sharing_tag)
        if dialog is None:
            return False
        forwarding_state.dialog_id = dialog.did
        forwarding_state.dialog = dialog
        if self._calls_before_reserve < 0:
            self._table_reserve.add_call(forwarding_state, dialog.key)
        if dialog.has_flag(FLAG_CALLER_IS_GATEWAY):
            store_caller_trunk(forwarding_state, dialog)
        elif forwarding_state.message.has(REPLACES) and forwarding_state.authenticated_caller:
            cancel_replaced_call(forwarding_state, dialog, self.dialog_tracker)
        return True

    def _create_record(
        self, forwarding_state: ForwardingState, flags: int, lifetime_s: int, sharing_tag: bytes
    ) -> Dialog | None:
        message, source = forwarding_state.message, forwarding_state.source
        listener: Address = self.worker.server_identity.listeners[forwarding_state.listener]
        nat_address = caller_nat_address(message, source)
        if source.tls_server_name and self.trusted_addresses.has_trusted_source(forwarding_state):
            flags |= FLAG_CALLER_TLS_VERIFIED
        account = forwarding_state.authenticated_caller
        if account:
            flags |= _caller_identity_dialog_flags(forwarding_state)
            account = (
                EMPTY_BYTES if flags & FLAG_CALLER_AUTHENTICATED else encode_pairs([(CALLER_ACCOUNT_FIELD, account)])
            )
        elif self.trusted_addresses.has_trusted_source(forwarding_state):
            flags |= FLAG_CALLER_IS_GATEWAY
        socket, origin = listener.hostport_with_uri_params, source.hostport_with_uri_params
        dialog = self.dialog_tracker.create(
            message, socket, flags, lifetime_s, origin, nat_address, sharing_tag, account
        )
        if dialog is not None and dialog.reload_count and is_record_of_other_call(forwarding_state, dialog):
            return self.dialog_tracker.create_beside(
                message, socket, flags, lifetime_s, origin, nat_address, sharing_tag, account
            )
        return dialog

    def _store_rewritten_headers(self, forwarding_state: ForwardingState) -> None:
        """Store the Contact, From and To that the callee sees, if the policy changed them."""
        changes, dialog = forwarding_state.pending_header_changes, forwarding_state.dialog
        if changes is None or dialog is None:
            return
        contact = contact_uri_set_by_policy(changes, self.worker.server_identity)
        if not contact and not forwarding_state.headers_before_rewrite:
            return
        uris = [
            parse_name_addr(changes.new_header_value(header)).uri
            if header in forwarding_state.headers_before_rewrite
            else EMPTY_BYTES
            for header in (FROM, TO)
        ]
        if contact or uris[0] or uris[1]:
            dialog.store_rewritten_uris(contact, uris[0], uris[1])


def _prevents_own_bye(invite: Message) -> bool:
    """Return True if the dialog record of an INVITE would not let this server build a valid BYE."""
    longest_uri = max(invite.from_offsets[3] - invite.from_offsets[2], invite.to_offsets[3] - invite.to_offsets[2])
    return invite.cseq > MAX_CSEQ_TO_GATEWAY or longest_uri > MAX_DIALOG_URI_BYTES


def _put_dialog_options(dialog: Dialog, flags: int, lifetime_s: int, sharing_tag: bytes) -> bool:
    """Add `flags`, and set the lifetime and the sharing tag unless empty. Return False if that changes nothing."""
    before = dialog.flags, dialog.lifetime_s, dialog.sharing_tag
    dialog.flags |= flags
    dialog.lifetime_s = lifetime_s or dialog.lifetime_s
    if sharing_tag:
        dialog.sharing_tag = sharing_tag
    return before != (dialog.flags, dialog.lifetime_s, dialog.sharing_tag)


def _caller_identity_dialog_flags(forwarding_state: ForwardingState) -> int:
    """Return the dialog record flag that describes an INVITE's From header.

    The result is `FLAG_CALLER_AUTHENTICATED` if From names the authenticated user,
    `FLAG_CALLER_ANONYMOUS` if From is anonymous, and otherwise 0.
    """
    uri = forwarding_state.message.from_uri
    if extract_user_at_host(uri) == forwarding_state.authenticated_caller:
        return FLAG_CALLER_AUTHENTICATED
    return FLAG_CALLER_ANONYMOUS if is_anonymous_uri(parse_uri(uri)) else 0


def _has_identity_headers(invite: Message) -> bool:
    """Return True if an INVITE has P-Asserted-Identity, Remote-Party-ID, Diversion or History-Info."""
    if invite.has(P_ASSERTED_IDENTITY) or invite.has(REMOTE_PARTY_ID):
        return True
    return invite.has(DIVERSION) or invite.has(HISTORY_INFO)
