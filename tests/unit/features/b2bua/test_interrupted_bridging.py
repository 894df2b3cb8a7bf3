"""A worker crashes between the dialog record writes of a transfer, and a party then hangs up."""

import itertools

import pytest

from proxy.dialog.encoding.decoded import decode_dialog_record
from proxy.dialog.states import DialogState
from proxy.shm.named_values import encode_pairs
from tests.support.b2bua.random_transfer import SDP_BY_PARTY, RandomAttendedTransfer, RandomTransfer
from tests.support.b2bua.transferor_phone import SDP
from tests.support.calls.policies import parking_slots


class Killed(BaseException):
    """Raised to simulate a worker crash."""


class TransferToSlot(RandomTransfer):
    """102 parks the carrier's call."""

    def refer(self) -> None:
        refer = self.transferor.in_dialog("REFER", headers="Refer-To: <sip:701@example.com>")
        self.send(self.transferor, refer)


def blind_transfer(directory):
    harness = RandomTransfer(directory, parking_slots)
    harness.respond("103")
    return harness, {"transferor": "102", "target": "103"}


def attended_transfer(directory):
    harness = RandomAttendedTransfer(directory, parking_slots)
    harness.respond("103")
    return harness, {"transferor": "102", "target": "103"}


def second_transfer(directory):
    harness = RandomTransfer(directory, parking_slots)
    harness.respond_to_all()
    refer = harness.target.in_dialog("REFER", headers="Refer-To: <sip:101@example.com>")
    harness.send(harness.target, refer)
    harness.advance(1)
    harness.respond("101")
    return harness, {"transferor": "103", "target": "101"}


def retrieval(directory):
    harness = TransferToSlot(directory, parking_slots)
    harness.respond_to_all()
    phone, sdp = harness.target, SDP_BY_PARTY["101"]
    harness.send(phone, phone.request("INVITE", "sip:701@example.com", headers=SDP, body=sdp))
    harness.send(phone, phone.ack(phone.final_response()))
    harness.advance(1)
    return harness, {"target": "103"}


def crash_while_bridging(harness, completed_writes: int) -> bool:
    """Accept the transferee's re-INVITE; return False if that takes too few writes to crash."""
    writes = itertools.count()

    def encode_or_crash(pairs):
        if next(writes) == completed_writes:
            raise Killed
        return encode_pairs(pairs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("proxy.dialog.feature_state.bridge.encode_pairs", encode_or_crash)
        try:
            harness.respond("carrier")
        except Killed:
            harness.world.start_worker()
            return True
    return False


def live_calls(harness) -> list[bytes]:
    records = [decode_dialog_record(*row) for row in harness.world.dialog_table.scan(0, 9)[0]]
    return [record.call_id for record in records if record.state != DialogState.DELETED]


def let_transfer_finish(harness, answer: bytes) -> None:
    """Retransmit the transferee's 2xx, and wait for a transaction timeout."""
    for seconds in (0, 0, 0, 35):
        harness.advance(seconds)
        harness.sweep_three_times()
        harness.send(harness.carrier, answer)
        harness.respond_to_all()


def parties_in_a_call(harness) -> set[str]:
    names = {name for name, phone in harness.phones.items() if phone.peer}
    return names - harness.hung_up - {"line"}  # requests to 102's second line arrive at 102


@pytest.mark.parametrize("leaving", ["nobody", "transferee", "target", "transferor"])
@pytest.mark.parametrize("start", [blind_transfer, attended_transfer, second_transfer, retrieval])
def test_no_party_or_dialog_is_left_behind(tmp_path, start, leaving):
    for writes in itertools.count():
        (directory := tmp_path / str(writes)).mkdir()
        harness, names = start(directory)
        names["transferee"] = "carrier"
        if not crash_while_bridging(harness, writes):
            break
        answer = harness.carrier.history[-1]
        if leaving in names:
            harness.hang_up(names[leaving])
        let_transfer_finish(harness, answer)
        if leaving in ("nobody", "transferor"):
            assert harness.info_receiver("carrier") == names["target"], writes
        # If the transfer has failed, the original call or the consultation call continues.
        if leaving != "transferee":
            harness.hang_up("carrier")
        elif start is attended_transfer:
            harness.hang_up("103")
        let_transfer_finish(harness, answer)
        assert (parties_in_a_call(harness), live_calls(harness)) == (set(), []), writes
    assert writes > 3
