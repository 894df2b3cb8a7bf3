"""A policy kit for each role, and the messages of its parties."""

from itertools import count

from loadtests.phones.wire import Dialog, ReceivedSipMessage
from loadtests.reliability.asterisk.configuration import ACCOUNT, EXTENSIONS, read_files
from sipherd.testing.policy_kit import PolicyKit, build_via_line
from tests.support.features.fake_media_relay import sdp

SERVER, PBX1, PBX2 = "192.0.2.100:5060", "192.0.2.31:5060", "192.0.2.32:5060"
PASSWORD = "secret"
UNTRACKED = [("enabled = true", "enabled = false"), ('rtpengine = ["192.0.2.40:2223"]', "")]
_branches = count(1_000_000)


def make_kit(directory, role, statement="pass", changes=()):
    """Return a kit with the manual's files, in which `statement` replaces the anchoring of media."""
    files = read_files(role)
    tls = ('tls = ["192.0.2.100:5061"]\n\n[tls]\ncertificate = "server.crt"\nkey = "server.key"', "")
    for name in ("sipherd.toml", "routing.py"):
        for old, new in (tls, ("request.anchor_media()", statement), *changes):
            files[name] = files[name].replace(old, new)
        (directory / name).write_text(files[name])
    users = None if role == "edge" else dict.fromkeys((*EXTENSIONS, ACCOUNT), PASSWORD)
    return PolicyKit(settings=directory / "sipherd.toml", users=users)


def host_of(sent):
    return sent.to.hostport.decode()


def phone_of(user):
    """Return the public address of a user's phone."""
    return f"203.0.113.{user}:40000"


def send(kit, user, method, number, **headers):
    """Send a phone's initial request, and return the last message that results."""
    aor, headers = f"sip:{user}@example.com", {name.replace("_", "-"): value for name, value in headers.items()}
    source = headers.pop("source", phone_of(user))
    headers.setdefault("Contact", f"<sip:{user}-0x1@10.0.0.7:5062>")
    uri, to = (f"sip:{number}@example.com", "") if number else ("sip:example.com", aor)
    return kit.request(method, uri, caller=aor, to=to, source=source, headers=headers, password=PASSWORD)[-1]


class Leg:
    """One party's view of a dialog, from the 2xx that it has received or the request that it has answered."""

    def __init__(self, kit, received):
        self.kit, self.source, self.address = kit, received.to, host_of(received)
        message = ReceivedSipMessage(received.data)
        if message.status:
            self.dialog = Dialog(message.get("call-id"), message.get("from"), "", "", cseq=received.message.cseq)
            self.dialog.update_from_2xx(message)
        else:
            self.dialog = Dialog.for_callee(message, f"callee-{received.to.port}")

    def send(self, method, headers="", direction=""):
        """Send an in-dialog request, and return the last message that results."""
        self.dialog.cseq += method != "ACK"
        via = build_via_line(self.source, next(_branches)).removeprefix("Via: ")
        body = direction and sdp(4000, f"a={direction}\r\n")
        text = self.dialog.build_in_dialog_request(self, method, 0, headers, body, via)
        return self.kit.receive(text.encode(), source=self.source.hostport_with_uri_params.decode())[-1]

    @property
    def tags(self):
        """The party's own tag and the other party's."""
        return [each.rpartition("tag=")[2] for each in (self.dialog.from_header, self.dialog.to_header)]


def establish(kit, invite, contact=""):
    """Answer a forwarded INVITE, and return the caller's and the callee's leg."""
    answer = kit.answer(invite, 200, headers={"Contact": contact or f"<sip:{host_of(invite)}>"})[-1]
    caller = Leg(kit, answer)
    caller.send("ACK")
    return caller, Leg(kit, invite)
