"""Refresh pushes, which wake a suspended app before its binding expires."""

import json

import pytest

from proxy.features.lookups.http_lookup import PUSH_NOTIFICATION_URL_MARKER, HttpLookup, HttpResult
from proxy.features.push.refresh import RefreshPushScheduler
from sipherd.testing.policy_kit import PolicyKit

REGISTRAR = "request.save()"
EDGE = "request.add_path(); await request.relay_to('pbx')"
FCM = ";pn-provider=fcm;pn-param=project;pn-prid=token"
APPLE = ";pn-provider=apns;pn-param=TEAM123456.org.example"
SETTINGS = """
node = { domains = ["example.com"], protected_mode = false }
listen.udp = ["192.0.2.100:5060"]
routing.script = "routing.py"
push.url = "http://127.0.0.1:8080/push"
gateways.pbx = { keep_uri = true, members.pbx1.uri = "sip:192.0.2.31" }
"""


class Site:
    """A node whose workers share one simulated clock. It is also their cluster state."""

    def __init__(self, directory, statement=REGISTRAR, worker_count=3):
        policy = f"import sipherd\n@sipherd.on_request('REGISTER')\nasync def register(request):\n    {statement}\n"
        (directory / "routing.py").write_text(policy)
        (directory / "sipherd.toml").write_text(SETTINGS)
        self.kit, self.is_active = PolicyKit(settings=directory / "sipherd.toml"), True
        self.start_workers(worker_count)

    def start_workers(self, count):
        self.schedulers = [RefreshPushScheduler(self.kit.world.worker, self) for _ in range(count)]

    def is_this_node_responsible_for_record(self, tag, node):
        return self.is_active

    def register(self, seconds, push=FCM, user="bob"):
        aor, headers = f"sip:{user}@example.com", {"Contact": f"<sip:{user}@10.0.0.7{push}>", "Expires": "7200"}
        if seconds >= 260:  # otherwise it is the PBX that grants so little
            headers["Expires"] = str(seconds)
        sent = self.kit.request("REGISTER", "sip:example.com", caller=aor, to=aor, headers=headers)[-1]
        if not sent.message.status:
            (sent,) = self.kit.answer(sent, 200, headers={"Contact": f"{sent.header('Contact')};expires={seconds}"})
        assert sent.message.status == 200

    def run(self, seconds, max_pending=10):
        """Let time pass, and return the pushes that were sent meanwhile."""
        for _ in range(seconds):
            self.kit.advance(1)
            for index, scheduler in enumerate(self.schedulers):
                while scheduler.send_due_pushes(index, len(self.schedulers), max_pending):
                    pass
        asked, self.kit.web.asked = self.kit.web.asked, []
        return [json.loads(body) for _, body in asked]


@pytest.mark.parametrize("statement", [REGISTRAR, EDGE])
def test_app_gets_four_pushes_before_its_binding_expires(tmp_path, statement):
    site = Site(tmp_path, statement)
    site.register(3_600)
    site.register(3_600, push="", user="desk")
    pushes = site.run(3_700)
    assert len(pushes) == site.kit.count("sipherd:refresh_pushes_sent") == 4
    for push, before_s in zip(pushes, (900, 450, 225, 120), strict=True):
        assert before_s < push.pop("expires_in") <= before_s + 30
        address = {"provider": "fcm", "param": "project", "prid": "token"}
        assert push == {"event": "refresh", **address, "call_id": "", "caller": "", "name": ""}


@pytest.mark.parametrize("granted_s", [60, 120, 260, 600])
def test_app_that_responds_stays_registered_at_the_pbx(tmp_path, granted_s):
    site, since_s = Site(tmp_path, EDGE, 1), 0
    site.register(granted_s)
    for _ in range(3 * granted_s):
        since_s += 1
        assert since_s < granted_s
        if site.run(1):
            assert since_s > granted_s // 10
            site.register(granted_s)
            since_s = 0


def test_every_app_gets_its_push_once(tmp_path):
    site = Site(tmp_path)
    for number in range(200):
        site.register(400, f"{FCM}{number}", f"user{number}")
    assert sorted(push["prid"] for push in site.run(400)) == sorted(f"token{number}" for number in range(200))


@pytest.mark.parametrize(
    ("push", "expected"),
    [
        (f"{APPLE}.voip;pn-prid=AA", []),
        (f"{APPLE}.remote&voip;pn-prid=AA:remote&BB:voip", [("TEAM123456.org.example", "AA")]),
        (f"{APPLE};pn-prid=AA", [("TEAM123456.org.example", "AA")]),
    ],
)
def test_voip_token_is_never_used(tmp_path, push, expected):
    site = Site(tmp_path)
    site.register(400, push)
    assert [(each["param"], each["prid"]) for each in site.run(400)] == expected


def test_standby_is_silent_and_continues_the_schedule_after_a_failover(tmp_path):
    site = Site(tmp_path)
    site.register(3_600)
    site.is_active = False
    assert site.run(3_000) == []
    site.is_active = True
    site.start_workers(2)
    assert len(site.run(700)) == 3


def test_rejected_token_is_kept_for_calls(tmp_path):
    site = Site(tmp_path)
    site.kit.web.answers[PUSH_NOTIFICATION_URL_MARKER] = (410, b"")
    site.register(3_600)
    assert len(site.run(3_600)) == site.kit.count("sipherd:pushes_refused") == 4


def test_slow_push_service_delays_the_pushes_instead_of_collecting_them(tmp_path):
    site, pending = Site(tmp_path, worker_count=1), []
    site.kit.web.start_lookup = lambda *_: pending.append(HttpLookup()) or pending[-1]
    for number in range(40):
        site.register(400, f"{FCM}{number}", f"user{number}")
    site.run(300, max_pending=5)
    assert 5 <= len(pending) < 10
    for lookup in pending:  # it grows meanwhile
        lookup.finish(HttpResult(200, b""))
        site.run(1, max_pending=5)
    assert len(pending) == 40
