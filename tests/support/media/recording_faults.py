"""The ways in which a recorder fails, and made-up packet counts of a relay."""

import pytest

TAGS = (b"recorder 1", b"recorder 2")
one_recorder = pytest.mark.parametrize("office", [{"recorder_count": 1}], indirect=True, ids=["one"])


def hangs_up(office, recorder):
    recorder.open_sessions.clear()
    recorder.send(recorder.sip.in_dialog("BYE"))


def restarts(office, recorder):
    recorder.open_sessions.clear()
    recorder.status = 481


def crashes(office, recorder):
    """Its port is closed, which the transport layer reports as 503."""
    recorder.lose_power()
    office.world.unreachable_addresses.add(recorder.at)


def loses_power(office, recorder):
    recorder.lose_power()


def leaves_a_load_balancer(office, recorder):
    recorder.open_sessions.clear()
    recorder.status = 503


LONGEST_GAP_BY_FAULT = {hangs_up: 0.2, restarts: 1.2, crashes: 2.2, leaves_a_load_balancer: 2.2, loses_power: 3}


def build_response(tag, received, sent, port=4000, packet_bytes=172):
    stats = {b"packets": received, b"bytes": received * packet_bytes}
    stream = {b"endpoint": {b"address": b"192.0.2.30", b"port": port}, b"stats": stats}
    stream |= {} if sent is None else {b"stats_out": {b"packets": sent}}
    medias = [{b"type": b"audio", b"flags": [b"send"], b"streams": [stream]}]
    return {b"tags": {tag: {b"subscriptions": [{b"tag": b"a"}], b"medias": medias}, b"a": {b"medias": medias}}}
