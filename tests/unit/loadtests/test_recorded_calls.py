"""The parties of the recording matrix."""

from loadtests.phones.wire import ReceivedSipMessage
from loadtests.reliability.ledger.agent import UserAgent
from loadtests.reliability.ledger.scheduler import Scheduler
from loadtests.reliability.silence.recorded_calls import RecordedCalls


def test_phones_of_a_fork_register_before_the_invite_and_have_different_tags(monkeypatch):
    """With equal To tags, the relay connects the caller to the phone whose 183 has arrived first."""
    monkeypatch.setattr(UserAgent, "_open_audio", lambda *_: None)
    sent, scheduler = [], Scheduler()
    traffic = RecordedCalls(scheduler, lambda agent, data: sent.append((agent, ReceivedSipMessage(data))), 1)
    traffic.start_tones(0.02)
    call = traffic.start_conversation("fork").call
    phones = []
    while call.caller is None:
        phone, register = sent.pop(0)
        phones.append(phone)
        phone.receive(b"SIP/2.0 200 OK\r\n" + register.data.partition(b"\r\n")[2])
        scheduler.run_until(scheduler.now + 0.4)
    invite = next(message for _, message in sent if message.method == "INVITE")
    for phone in (each for each in phones if each.user == call.dialled_number):
        phone.receive(invite.data)
    assert len({leg.local_tag for leg in call.callees}) == 2
