"""An operator starts, reads and pauses a recording of a running server, and reloads the server during recordings."""

from __future__ import annotations

import http.client
import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from urllib.parse import quote

import pytest

from loadtests.machine.ports import find_free_port
from loadtests.nodes.rtpengine import Rtpengine
from loadtests.nodes.servers import Sipherd, wait_until
from loadtests.phones.phone import Phone
from loadtests.phones.rtp_endpoint import RtpEndpoint, establish_media_call, relay_settings
from tests.support.servers import load_runs
from tests.support.sizes import sized

pytestmark = [pytest.mark.ours, pytest.mark.skipif(not shutil.which("rtpengine"), reason="rtpengine is missing")]

TOKEN = "token-of-the-recording-test"
POLICY = """
import sipherd

@sipherd.on_request("REGISTER")
async def register(request):
    request.save()

@sipherd.on_request("INVITE")
async def call(request):
    request.anchor_media()
    request.b2bua()
    request.relay(request.lookup())
"""


def respond_as_recorder(recorder, tracks, ignores=lambda request: False):
    """Respond to the requests that have arrived."""
    while request := recorder.receive_matching(lambda message: message.method != "ACK", 0.02):
        if ignores(request):
            continue
        direction = "inactive" if "a=inactive" in request.body else "recvonly"
        sections = [f"m=audio {each.sock.getsockname()[1]} RTP/AVP 0\r\na={direction}\r\n" for each in tracks]
        answer = "v=0\r\no=- 1 1 IN IP4 127.0.0.1\r\ns=-\r\nc=IN IP4 127.0.0.1\r\nt=0 0\r\n" + "".join(sections)
        recorder.respond(request, 200, "OK", body=answer if request.method == "INVITE" else "")


def test_call_in_b2bua_mode_is_controlled_by_the_call_id_of_the_callee(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY)
    http_port, recorder_port = find_free_port(), find_free_port()
    settings = f'[control]\nhttp = "127.0.0.1:{http_port}"\napi_token = "{TOKEN}"\n[gateways.tapes]\nprobe = 0\n'
    settings += f'members.first = {{ uri = "sip:127.0.0.2:{recorder_port}" }}\n'
    with ExitStack() as stack:
        relay, pool = stack.enter_context(Rtpengine(tmp_path)), stack.enter_context(ThreadPoolExecutor(1))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay) + settings))
        alice, bob = (stack.enter_context(Phone(user, (server.host, server.port))) for user in ("alice", "bob"))
        recorder = stack.enter_context(Phone("recorder", (server.host, server.port), "127.0.0.2", recorder_port))
        endpoints = [RtpEndpoint(mark) for mark in (b"a", b"b", b"1", b"2")]
        for rtp in endpoints:
            stack.callback(rtp.sock.close)
        parties, tracks = endpoints[:2], endpoints[2:]
        bob.register()
        _, received_invite, answer = establish_media_call(alice, bob, *parties)
        call_id = received_invite.get("Call-ID")
        assert call_id != answer.get("Call-ID")

        def send_http(method, document):
            with closing(http.client.HTTPConnection("127.0.0.1", http_port, timeout=20)) as client:
                path, headers = f"/api/v1/calls/{quote(call_id, '')}/recording", {"Authorization": f"Bearer {TOKEN}"}
                client.request(method, path, document and json.dumps(document), headers)
                response = client.getresponse()
                return response.status, json.load(response)

        def talk():
            for rtp in parties * 2:
                rtp.send_rtp()
            respond_as_recorder(recorder, tracks)

        def request(method, document=None):
            response = pool.submit(send_http, method, document)
            assert wait_until(lambda: talk() or response.done(), 20, 0)
            return response.result()

        assert [request("GET")[0], request("POST", {"recorders": "nobody"})[0]] == [404, 422]
        assert request("POST", {"recorders": "tapes", "caller": "tel:+4930123"})[1]["recorder"] == "first"
        assert all(track.receives_from(party) for track, party in zip(tracks, parties, strict=True))
        assert wait_until(lambda: request("GET")[1]["state"] == "recording", 20, 0)
        assert request("PUT", {"paused": True}) == (200, {"paused": True})
        assert server.ctl("recording_status", dialog_id=answer.get("Call-ID"))["state"] == "paused"
        assert request("POST", {"recorders": "tapes"})[0] == 409
        assert request("PUT", {"paused": False}) == (200, {"paused": False})
        assert server.ctl("recording_start", dialog_id=call_id, recorders="tapes") == "OK"
        assert request("GET")[1]["pauses"] == 1


def test_recorder_that_ignores_pings_gets_no_reinvite_if_the_operator_forbids_that(tmp_path):
    (tmp_path / "policy.py").write_text(POLICY.replace("request.b2bua()", 'request.record_to("tapes", required=True)'))
    port = find_free_port()
    settings = f'[gateways.tapes]\nprobe = 0\nreinvite_checks = false\nmembers.first.uri = "sip:127.0.0.2:{port}"\n'
    with ExitStack() as stack:
        relay = stack.enter_context(Rtpengine(tmp_path))
        server = stack.enter_context(Sipherd(tmp_path, settings=relay_settings(relay) + settings))
        alice, bob = (stack.enter_context(Phone(user, (server.host, server.port))) for user in ("alice", "bob"))
        recorder = stack.enter_context(Phone("recorder", (server.host, server.port), "127.0.0.2", port))
        endpoints = [RtpEndpoint(mark) for mark in (b"a", b"b", b"1", b"2")]
        for rtp in endpoints:
            stack.callback(rtp.sock.close)
        bob.register()
        *_, answer = establish_media_call(alice, bob, *endpoints[:2])
        requests = []  # the method of each, and whether it is in the session

        def ignores(request):
            requests.append((request.method, bool(request.tag("To"))))
            return requests[-1] == ("OPTIONS", True)

        def has_had_three_probes():
            endpoints[0].send_rtp(), respond_as_recorder(recorder, endpoints[2:], ignores)
            return requests.count(("OPTIONS", False)) >= 3

        assert wait_until(has_had_three_probes, 20, 0)
        assert ("INVITE", True) not in requests
        assert server.ctl("recording_status", dialog_id=answer.get("Call-ID"))["state"] == "recording"


@pytest.mark.parametrize("how", sized(["reload"], full=["reload", "upgrade", "nothing"]))
def test_replacing_the_workers_harms_no_recorded_call(how):
    assert load_runs.run("reliability.recorded_reloads", "--how", how)["problems"] == []
