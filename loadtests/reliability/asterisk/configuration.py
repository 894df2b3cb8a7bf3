"""The files of docs/asterisk.md, and the ways in which the test varies them."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final, NamedTuple

from loadtests.nodes.servers import PROJECT_ROOT
from loadtests.nodes.tutorial import edit_step, service_section, tutorial_policy

HEADING_BY_ROLE: Final = {
    "edge": "Behind the edge",
    "pool": "In a pool",
    "customer": "As a customer",
    "voicemail": "As voicemail",
}
PORT_BY_TRANSPORT: Final = {"udp": 5060, "tcp": 5060, "tls": 5061}
HIDING_MODES: Final = ("visible", "hidden", "b2bua")
PASSWORD: Final = "replace-me"
EXTENSIONS: Final = ("101", "102", "103", "104")
ACCOUNT, DID, FORWARDED_DID = "+4930555200", "+4930555201", "+4930555202"
# Both tenants of the voicemail set-up have this extension. That of the other tenant has a public number.
SHARED_EXTENSION, OTHER_DOMAIN, OTHER_NUMBER = "100", "example.net", "+4930555300"
LANDLINE, MOBILE = "+4940123456", "+4915112345678"

# Each variant replaces these texts, in whichever files have them.
VARIANTS: Final[dict[str, dict[str, str]]] = {
    "manual": {},
    "tcp_listener": {
        "[udp]\n": "[tcp]\ntype = transport\nprotocol = tcp\nbind = 0.0.0.0\n[udp]\n",
        ';transport=udp"': '"',
        "from_domain = example.com\n": "",
    },
    "no_rewrite": {
        "rewrite_contact = yes": "rewrite_contact = no",
        "[defaults](!)\n": "[defaults](!)\n100rel = no\n",
        "(defaults)\naors = 101\n": "(defaults)\naors = 101\noutbound_proxy = sip:192.0.2.100\\;lr\n",
        "from_domain =": f"from_user = {ACCOUNT}\nfrom_domain =",
    },
    "direct_media": {
        "direct_media = no": "direct_media = yes\ntimers = always\ntimers_sess_expires = 90\ntrust_id_inbound = yes",
        "${PJSIP_DIAL_CONTACTS(${EXTEN})}": "PJSIP/${EXTEN}",
        "max_contacts = 3": "max_contacts = 1",
    },
    "device_contacts": {
        "add_path()": 'add_path(expires=600, contact="device")',
        "support_path = yes": "support_path = no",
        "rewrite_contact = yes": "rewrite_contact = no",
    },
    "shared_contact": {"add_path()": 'add_path(expires=600, contact="user")', "max_contacts = 3": "max_contacts = 1"},
    "kamailio": {"add_path()": 'add_path(expires=600, contact="user")'},
}
MID_REGISTRAR_VARIANTS: Final = ("device_contacts", "shared_contact", "kamailio")  # only for the role "edge"
_REPEAT_COMMENT: Final = "; Repeat for each extension.\n"
_APPLY_MODE: Final = """

def apply_mode(request):
    mode = str(request.table("test").get("mode"))
    if "hidden" in mode:
        request.hide_topology(call_id=True)
    if "b2bua" in mode:
        request.b2bua()
    if "anchored" in mode:
        request.anchor_media()
"""
_CARRIER_DIALPLAN: Final = f"""[default]
exten => _{ACCOUNT[:-1]}X,1,Dial(PJSIP/${{EXTEN}}@sipherd)
 same => n,Hangup()
exten => _+X.,1,Log(NOTICE,call from ${{CALLERID(num)}} diverted by ${{REDIRECTING(from-num)}}.)
 same => n,Dial(PJSIP/${{EXTEN}})
"""


class SetUp(NamedTuple):
    """What is fixed while the servers run. `transport` is that of the phones, or of the customer's trunk."""

    role: str
    variant: str
    transport: str


def read_files(role: str) -> dict[str, str]:
    """Return the manual's files for a role, by the name in the first line of each code block."""
    files: dict[str, str] = defaultdict(str)
    for section in (PROJECT_ROOT / "docs/asterisk.md").read_text().split("\n## "):
        if section.startswith(("Common settings", HEADING_BY_ROLE[role])):
            for name, text in re.findall(r"(?ms)^```\w+\n[#;] (\S+)\n(.*?)^```", section):
                files[name] += text
    return files


def build_files(set_up: SetUp) -> dict[str, str]:
    """Return the files of a set-up. For each call, its policy reads in a table whether to anchor and to hide."""
    files = _read_voicemail_files() if set_up.role == "voicemail" else read_files(set_up.role)
    for name in files:
        for old, new in VARIANTS[set_up.variant].items():
            files[name] = files[name].replace(old, new)
        once, _, repeated = files[name].partition(_REPEAT_COMMENT)
        files[name] = once + "".join(repeated.replace(EXTENSIONS[0], each) for each in EXTENSIONS)
    assert files["routing.py"].count("request.anchor_media()") == 1
    files["routing.py"] = files["routing.py"].replace("request.anchor_media()", "apply_mode(request)")
    files["routing.py"] += _APPLY_MODE
    files["sipherd.toml"] += "[tables.test]\n"
    if set_up.role == "customer":
        files["pjsip.conf"] = _with_trunk_transport(files["pjsip.conf"], set_up.transport) + _local_phone(EXTENSIONS[0])
        files["extensions.conf"] += f"exten => 666,1,Set(CALLERID(num)={LANDLINE})\n same => n,Goto({MOBILE},2)\n"
    return files


def _read_voicemail_files() -> dict[str, str]:
    """Return the shipped files, and those of a service whose policy spells out the step that anchors the media."""
    files = {path.name: path.read_text() for path in (PROJECT_ROOT / "conf/voicemail").iterdir()}
    settings = read_files("voicemail")["sipherd.toml"].replace('["example.com"]', f'["example.com", "{OTHER_DOMAIN}"]')
    settings += f'{service_section()}[gateways.carriers.members]\nnorth = {{ uri = "sip:203.0.113.1" }}\n'
    return files | {"sipherd.toml": settings, "routing.py": edit_step(tutorial_policy(), "prepare")}


def build_carrier_files() -> dict[str, str]:
    """Return the files of an Asterisk that acts as a carrier with two subscribers, and logs each caller ID."""
    pjsip = read_files("pool")["pjsip.conf"].replace("send_pai", "trust_id_inbound = yes\nsend_pai")
    return {"pjsip.conf": pjsip + _local_phone(LANDLINE) + _local_phone(MOBILE), "extensions.conf": _CARRIER_DIALPLAN}


def _local_phone(name: str) -> str:
    endpoint = f"[{name}](defaults)\naors = {name}\nrewrite_contact = yes\ndirect_media = no\n"
    return f"{endpoint}[{name}]\ntype = aor\nmax_contacts = 1\n"


def _with_trunk_transport(pjsip: str, transport: str) -> str:
    if f"[{transport}]" not in pjsip:
        pjsip += f"[{transport}]\ntype = transport\nprotocol = {transport}\nmethod = tlsv1_2\nbind = 0.0.0.0\n"
    uri = f"sip:192.0.2.100:{PORT_BY_TRANSPORT[transport]}\\;transport={transport}\n"
    return pjsip if transport == "udp" else pjsip.replace("sip:192.0.2.100\n", uri)
