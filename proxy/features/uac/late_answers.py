"""Hangs up a gateway that answers a call which has failed, ended or been answered by another callee (rule R31).

Such a 2xx is not forwarded, because the caller could keep a leg that no limit counts and no CDR bills. It gets an ACK,
a BYE and a dialog record of its own, from which the BYE is repeated and the CDR is written.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from proxy.core.branch import Branch
from proxy.core.client_request import STATUS_TIMEOUT
from proxy.core.fork import Fork
from proxy.core.hooks import get_topology_hiding_hooks
from proxy.core.next_hop.flows import response_destination
from proxy.core.reject_reasons import gateway_cdr_fields
from proxy.core.stateless import restore_cseq_from_via_branch
from proxy.dialog.dialog import Dialog, make_dialog
from proxy.dialog.encoding import layout
from proxy.dialog.encoding.decoded import DialogRecord, LegRecord, encode_dialog_record
from proxy.dialog.encoding.optional_fields import CALLED_NUMBER_FIELD, GATEWAYS_TRIED_FIELD
from proxy.dialog.encoding.record import dialog_key, displaced_dialog_key
from proxy.dialog.legs.nat import nat_address_for_contact
from proxy.dialog.legs.pending_byes import mark_bye_pending
from proxy.dialog.legs.route_set import extract_route_set_to_callee, remote_target
from proxy.dialog.states import DialogState, EndReason
from proxy.dialog.timers.intervals import BYE_RECHECK_INTERVAL_S
from proxy.dialog.view import DialogView
from proxy.features.dialog_tracking.call_tracker import CallTracker
from proxy.features.toll_fraud.protected import GatewayAndTrustedAddresses
from proxy.features.uac.byes import ByeSender
from proxy.features.uac.dialog_client import OneShotCallback
from proxy.limits.bounds import MAX_DIALOG_URI_BYTES
from proxy.limits.counters import LATE_ANSWERS
from proxy.shm.hash_functions import fnv1a, mix64
from proxy.shm.opensips_hash import cluster_wide_dialog_id
from proxy.sip.address import Address
from proxy.sip.header_ids import RECORD_ROUTE, VIA
from proxy.sip.headers import parse_name_addr, parse_via
from proxy.sip.message import Message, parse
from proxy.sip.patching import build_response
from proxy.sip.uri import parse_uri

_MAX_REMEMBERED: Final = 4_096  # without its attempt, a late answer is billed to the caller's IP address
_REPLICATION_WAIT_S: Final = 3.0
_INHERITED_FIELDS: Final = (
    *("from_uri", "to_uri", "source", "forwarded_by", "transferred_by", "variables", "sharing_tag", "trunks"),
    *("attest", "origid", "verstat", "charges"),
)


class Attempt(NamedTuple):
    """An INVITE to a gateway, with what the CDR of a late answer needs after the call's own record has gone."""

    key: bytes
    dialog_id: bytes
    call: DialogView | None  # a snapshot of the call's record, if known
    cdr_fields: dict[bytes, bytes]
    source: bytes = b""  # the caller's address, if the record is unknown


def _remember(cache: dict[bytes, Any], key: bytes, value: object) -> None:
    if len(cache) >= _MAX_REMEMBERED:
        del cache[next(iter(cache))]
    cache[key] = value


class LateAnswers:
    """One worker's handler of the 2xx responses from gateways that no live call can take."""

    def __init__(self, sender: ByeSender) -> None:
        self._sender, self._worker, self._tracker = sender, sender.worker, sender.tracker
        self._attempts: dict[bytes, Attempt] = {}  # by Via branch
        self._hung_up: dict[bytes, None] = {}  # Via branch and To tag

    def remember_attempt(self, fork: Fork, dialog: Dialog, branch: Branch) -> None:
        """Remember a branch to a gateway that has not answered, when its call no longer waits for it."""
        _remember(self._attempts, branch.via_branch, self._attempt_of_branch(fork, dialog, branch))

    def find_forwarder(self, branch: Branch) -> bytes:
        """Return the user whose failed call forwarding has sent a branch; empty if there is none."""
        attempt = self._attempts.get(branch.via_branch)
        return attempt.call.forwarded_by if attempt and attempt.call else b""

    def _attempt_of_branch(self, fork: Fork, dialog: Dialog, branch: Branch) -> Attempt:
        if dialog.has_flag(layout.FLAG_CDR_WRITTEN) and branch.via_branch in self._attempts:
            return self._attempts[branch.via_branch]  # a tombstone has no payer
        call = dialog.copy()
        call.forwarded_by = self.find_forwarder(branch) or call.forwarded_by
        return Attempt(dialog.key, dialog.did, call, gateway_cdr_fields(fork.forwarding, branch.target))

    # -- deciding ------------------------------------------------------------------------------------------------------

    def on_branch_answer(self, fork: Fork, branch: Branch, response: Message) -> bool:
        """Handle a gateway's 2xx for a call that is not simply ringing. Return True if it is hung up."""
        assert branch.destination is not None
        if fork.forwarding is not None and fork.forwarding.dialog is not None:
            attempt = self._attempt_of_branch(fork, fork.forwarding.dialog, branch)
        else:
            source = fork.server_transaction.address.hostport_with_uri_params
            unknown = Attempt(fork.dialog_key, fork.dialog_id, None, self._describe_gateway(branch.destination), source)
            attempt = self._attempts.get(branch.via_branch, unknown)
        call = self._load_call(attempt)
        if call is not None and _can_take_answer(
            call, response.to_tag, self._tracker.store.may_lack_peer_changes(), True
        ):
            return False
        self._hang_up(attempt, response, branch.destination, branch.listener)
        return True

    def on_stray_answer(self, response: Message, source: Address, listener: int, has_failed: bool) -> bool:
        """Handle a 2xx to an INVITE without a transaction, or whose transaction `has_failed`. True if it is hung up."""
        known = self._attempts.get(response.branch)
        attempt = known or self._reconstruct_attempt(response, source)
        if attempt is None:
            return False
        call = self._load_call(attempt)
        is_first_2xx = known is not None  # only unanswered branches are remembered
        if (
            call
            and _can_take_answer(call, response.to_tag, True, is_first_2xx)
            and (call.answered_ms or not has_failed)
        ):
            return False
        if first_tag := self._find_first_answer(response)[0]:
            if first_tag == response.to_tag:
                return False
        elif call is not None:
            if call.flags & layout.FLAG_CDR_WRITTEN and call.answered_ms and known is None:
                return False  # a tombstone has no tags, so this may be a retransmission
        elif known is None and self._tracker.store.rules.replicated:
            check = OneShotCallback(partial(self._hang_up_if_unknown, attempt, response, source, listener))
            self._worker.transaction_layer.timers.start(self._worker.now, _REPLICATION_WAIT_S, check, 0)
            return False
        self._hang_up(attempt, response, source, listener)
        return True

    def _hang_up_if_unknown(self, attempt: Attempt, response: Message, source: Address, listener: int) -> None:
        """Hang up a forwarded answer if no peer has had a record of its call either."""
        if (
            self._tracker.get_dialog(attempt.key) is None
            and self._load_call(attempt) is None
            and not self._tracker.store.may_lack_peer_changes()
        ):
            self._hang_up(attempt, response, source, listener)

    def _find_first_answer(self, response: Message) -> tuple[bytes, bytes]:
        """Return the To tag and the payer of the 2xx that was accepted on the same branch; empty if unknown."""
        answers, via_branch = self._worker.features[CallTracker].forks.recent_answers, response.branch
        return next(((tag, payer) for branch, tag, payer in answers if branch == via_branch), (b"", b""))

    def _load_call(self, attempt: Attempt) -> Dialog | None:
        for key in (attempt.key, displaced_dialog_key(attempt.key, attempt.dialog_id)):
            dialog = self._tracker.get_dialog(key)
            if dialog is not None and dialog.did == attempt.dialog_id:
                return dialog
        return None

    def _reconstruct_attempt(self, response: Message, source: Address) -> Attempt | None:
        """Return the attempt that a 2xx proves; None unless a gateway answers the initial INVITE of a tracked call."""
        worker, signer = self._worker, self._worker.branch_and_route_signer
        cdr_fields = self._describe_gateway(source)
        if not cdr_fields or (internal := self._undo_hiding(response)).via_count < 2:
            return None
        caller_via = parse_via(internal.values(VIA)[1])
        caller, origin = response_destination(internal.via, caller_via)
        internal = restore_cseq_from_via_branch(worker, internal, caller_via.branch, origin)
        # The branch of a transfer's INVITE is signed for the transferor, whose address is not in the response.
        if caller is None or not (
            signer.verify_via_branch(internal.branch, caller_via.branch, origin, internal)
            or worker.server_identity.is_ours(parse_uri(b"sip:" + caller.hostport))
        ):
            return None
        for uri in (parse_uri(parse_name_addr(value).uri) for value in internal.values(RECORD_ROUTE)):
            did = uri.param(b"did") or b""
            if b"." in did and uri.param(b"k") == signer.sign_record_route(internal.call_id, internal.from_tag, did):
                key = dialog_key(internal.call_id, internal.from_tag)
                return Attempt(key, did, None, cdr_fields, caller.hostport_with_uri_params)
        return None

    def _describe_gateway(self, address: Address) -> dict[bytes, bytes]:
        """Return the CDR field that names the gateway at an address; empty if there is none."""
        gateways = self._worker.features[GatewayAndTrustedAddresses].gateways
        gateway = gateways and gateways.index_by_source_address.find_gateway(address, b"")
        return {GATEWAYS_TRIED_FIELD: gateway.name_bytes} if gateway else {}

    def _undo_hiding(self, response: Message) -> Message:
        if response.via_count > 1:
            return response
        return get_topology_hiding_hooks(self._worker).undo_hiding_in_response(response)

    # -- hanging up ----------------------------------------------------------------------------------------------------

    def _hang_up(self, attempt: Attempt, response: Message, address: Address, listener: int) -> None:
        """Acknowledge a 2xx. Unless it is a retransmission, also store its record and send the BYE."""
        worker, store, answer_id = self._worker, self._tracker.store, response.branch + response.to_tag
        record = self._build_record(attempt, response, self._build_leg(attempt, response, address, listener))
        call = make_dialog(store, record.key, encode_dialog_record(record), 0)
        ack = self._sender.build_ack(call.callees[0], response.cseq, b"")
        if ack is not None:
            ack.send()
        if answer_id in self._hung_up or self._tracker.get_dialog(record.key) is not None:
            return
        _remember(self._hung_up, answer_id, None)
        call.callees[0].update_or_retry(mark_bye_pending)
        worker.counters.add(LATE_ANSWERS, 1)
        payer = record.forwarded_by or record.caller_account or record.source
        worker.log.warning("late answer hung up", gateway=address.hostport, call_id=record.call_id, user=payer)
        byes = call.copy()
        mark_bye_pending(byes.callees[0])  # the gateway must be hung up even if the table has no room
        self._sender.send_pending_byes(byes, self._may_be_billed_already(attempt, response))

    def hang_up_unseen_answer(self, fork: Fork, dialog: Dialog, branch: Branch) -> None:
        """Send BYE to a gateway that may have answered a branch whose responses cannot arrive (rule R40).

        The attempt gets a CDR of its own, with 408 and `inferred`, unless a 481 shows that the CANCEL has ended it.
        """
        client = branch.client_transaction
        assert client is not None
        if fork.forwarding is not None:
            self.remember_attempt(fork, dialog, branch)
        attempt = self._attempts.get(branch.via_branch) or Attempt(dialog.key, dialog.did, dialog.copy(), {})
        legs = [leg for leg in dialog.record().callees if leg.destination == client.address.hostport_with_uri_params]
        early, invite = legs[-1] if legs else LegRecord(), parse(client.datagram)
        answer = parse(build_response(invite, 200, b"OK", early.tag))
        leg = replace(
            self._build_leg(attempt, answer, client.address, client.listener),
            contact=early.contact,
            route_set=early.route_set,
            nat_address=early.nat_address,
            caller_cseq=max(invite.cseq, early.caller_cseq, early.proxy_cseq_to_callee),
        )
        record = self._build_record(attempt, answer, leg)
        record.answered_ms, record.end_reason, record.end_code = 0, EndReason.SETUP_TIMEOUT, STATUS_TIMEOUT
        record.flags |= layout.FLAG_END_INFERRED_FROM_TIMEOUT
        call = make_dialog(self._tracker.store, record.key, encode_dialog_record(record), 0)
        # Without a To tag no BYE is possible, and the gateway hangs up for lack of an ACK.
        call.callees[0].update_or_retry(mark_bye_pending if early.tag else lambda _: True)
        self._sender.send_pending_byes(call, True)

    def _may_be_billed_already(self, attempt: Attempt, response: Message) -> bool:
        """Return True if a 2xx may already have a CDR: on an unreachable peer, or from before a restart.

        The latter is possible if this worker has not seen the attempt. A cluster recognises that by the tombstone.
        """
        if self._tracker.store.may_lack_peer_changes():
            return True
        has_attempt = any(each.dialog_id == attempt.dialog_id for each in self._attempts.values())
        is_known = attempt.call or self._find_first_answer(response)[0] or has_attempt
        return not is_known and not self._tracker.store.rules.replicated

    def _build_leg(self, attempt: Attempt, response: Message, address: Address, listener: int) -> LegRecord:
        contact, now_ms = remote_target(response), self._worker.wall_ms
        return LegRecord(
            response.to_tag,
            contact,
            extract_route_set_to_callee(self._undo_hiding(response), attempt.dialog_id),
            self._worker.server_identity.listeners[listener].hostport_with_uri_params,
            DialogState.DELETED,
            layout.LEG_FLAG_GATEWAY | layout.LEG_FLAG_CALLEE_IS_EXTERNAL,
            caller_cseq=response.cseq,
            answered_at_ms=now_ms,
            ended_at_ms=now_ms,
            end_reason=EndReason.SIP_RACE_CONDITION,
            destination=address.hostport_with_uri_params,
            nat_address=nat_address_for_contact(contact, b"", address),
        )

    def _build_record(self, attempt: Attempt, response: Message, leg: LegRecord) -> DialogRecord:
        """Return an ended dialog with the call's payer, and with the Call-ID, tags and URIs that the gateway knows."""
        store = self._tracker.store
        from_uri, to_uri = response.from_uri[:MAX_DIALOG_URI_BYTES], response.to_uri[:MAX_DIALOG_URI_BYTES]
        # A branch that moves on to another address changes its Via branch, so any attempt of the call may have to do.
        attempts = (each for each in (attempt, *self._attempts.values()) if each.dialog_id == attempt.dialog_id)
        snapshot = next((each.call for each in attempts if each.call), None)
        is_remembered = attempt.call or (snapshot and not self._find_first_answer(response)[0])
        known = snapshot if is_remembered else self._load_call(attempt)
        if known is None or known.has_flag(layout.FLAG_CDR_WRITTEN):
            call = DialogRecord(attempt.key, from_uri=from_uri, to_uri=to_uri, source=attempt.source)
            account, call.sharing_tag = self._find_first_answer(response)[1], store.rules.default_sharing_tag
        else:
            call, account = known.record(), known.account
        # Every worker and node derives the same ID, so a retransmission cannot give a second CDR.
        did = store.table.to_opensips_id(store.new_dialog_id(), call.call_id)
        did = cluster_wide_dialog_id(did, mix64(fnv1a(response.branch + response.to_tag, 0)) & 0xFFFF_FFFF)
        record = DialogRecord(
            b"",
            store.rules.node_id,
            store.table.dialog_id_generator_seed(),
            int.from_bytes(did[:8], "little"),
            DialogState.DELETED,
            created_ms=store.wall_ms,
            answered_ms=store.wall_ms,
            ended_ms=store.wall_ms,
            next_check_at=store.wall + BYE_RECHECK_INTERVAL_S,
            end_reason=EndReason.SIP_RACE_CONDITION,
            end_code=response.status,
            mangled_from_uri=from_uri,
            mangled_to_uri=to_uri,
            callee_call_id=response.call_id,
            caller_account=account,
            gateways_tried=attempt.cdr_fields.get(GATEWAYS_TRIED_FIELD, call.gateways_tried),
            outgoing_called_number=attempt.cdr_fields.get(CALLED_NUMBER_FIELD, call.outgoing_called_number),
            caller=LegRecord(response.from_tag),
            callees=[leg],
            **{name: getattr(call, name) for name in _INHERITED_FIELDS},
        )
        record.flags |= call.flags & layout.FLAG_RECORDER_LEG
        record.key = displaced_dialog_key(dialog_key(call.call_id, response.from_tag), record.did.encode())
        return record


def _can_take_answer(call: Dialog, tag: bytes, may_revive: bool, is_first_2xx: bool) -> bool:
    """Return True if a 2xx with this To tag is the call's answer, or a retransmission of it.

    With `may_revive`, an end that was only inferred from a timeout does not count (rule R24).
    """
    leg, is_live = call.find_party(tag), call.state != DialogState.DELETED
    if leg is not None and leg.answered_at_ms:
        # A caller can feign a whole call with an ACK and a BYE while the gateway is still ringing.
        return is_live or not is_first_2xx or not leg.flags & layout.LEG_FLAG_2XX_MISSED
    if call.answered_ms or call.flags & layout.FLAG_CDR_WRITE_STARTED:
        return False
    return is_live or (may_revive and call.flags & layout.FLAG_END_INFERRED_FROM_TIMEOUT != 0)
