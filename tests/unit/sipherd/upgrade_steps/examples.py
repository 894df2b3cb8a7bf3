"""An installation of 1.4 for each row of the changelog's upgrade steps, and its control."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

MARK = "  # this line"


class Example(NamedTuple):
    """`check` prints `message` for the marked line; without a mark, no file shows the step, and it has no line."""

    row: str  # the start of the row's first cell
    message: str
    config: str
    control: tuple[str, str]  # the replacement in all files after which the step does not apply
    policy: str = ""
    other_files: tuple[tuple[str, str], ...] = ()


def handler(*lines: str, head: str = "", decorator: str = "on_request()") -> str:
    """Return a policy with one handler."""
    body = "".join(f"    {line}\n" for line in lines or ["request.reply(404)"])
    return f"{head}\nimport sipherd\n@sipherd.{decorator}\nasync def route(request):\n{body}"


AUTH = "[auth]\nenabled = true\n"
NO_AUTH = (AUTH, "")
SECRET = f'[node]\nsecret = "{"9f3c" * 16}"\n'
NORTH = 'north = { uri = "sip:203.0.113.1" }\n'
GATEWAY = f"[gateways.carriers.members]\n{NORTH}"
MARKED_GATEWAY = f"[gateways.carriers.members]{MARK}\n{NORTH}"
DATABASE = '[storage]\nurls = ["sqlite:///users.db"]\n'
HTTP = '[control]\nhttp = "127.0.0.1:8888"\n'
LOOKUPS = "[lookups]\nenabled = true\n"
NODES = 'peers = { 1 = "tcp://127.0.0.1:5555", 2 = "tcp://127.0.0.2:5555" }\ninsecure = true\n'
CLUSTER = f"{SECRET}[cluster]\n{NODES}"
MARKED_CLUSTER = f"{SECRET}[cluster]{MARK}\n{NODES}"
VIRTUAL_IP = 'tags = { vip = { address = "127.0.0.10" } }'
KEEPALIVED = (Path(__file__).parents[4] / "conf/failover/keepalived.conf").read_text()
CONVERTED = '"""Generated from opensips.cfg with `sipherd convert`."""'
UNCHECKED = "on_every_request(default_checks=False)"
EVENTS = """"registered", "moved", "unregistered", "expired", "registration_refused", "call_started", "call_ended",
"call_failed", "gateway_down", "gateway_up", "banned", "node_lost", "node_back"]"""
PASSWORD_SOURCE = f"""@sipherd.password_source
async def find_password(server, name, realm):{MARK}
    return "secret" if realm == "provider" else None
"""


def sample_line(section: str, line: str, message: str = "keeps the default of 1.4") -> Example:
    """Return the example of a line in 1.4's sample file that must be deleted."""
    name = line.partition(" ")[0]
    return Example("A copy of 1.4's `conf", f"{name} {message}".strip(), f"[{section}]\n{line}{MARK}", (line, ""))


def unseen(row: str, message: str, config: str, cause: str = "") -> Example:
    """Return the example of a step that no file can show. It cannot apply without the `cause` in the configuration."""
    return Example(row, message, config, (cause or config, ""))


CONFIGURATION = [
    sample_line("control", "token_closes_mi = true", "has been removed"),
    sample_line("dialog", 'unknown_senders = "challenge"', '= "challenge" has been removed'),
    sample_line("storage", "required_tables = []", "has been removed"),
    sample_line("streams", 'takeover_reset = "syn"', "has been removed"),
    sample_line("auth", "allow_rfc2069 = false"),
    sample_line("cluster", "provisioned = []"),
    sample_line("cluster", "seed = false"),
    sample_line("dialog", "cdr_copy_bytes = 4_294_967_296"),
    sample_line("dialog", "enabled = false"),
    sample_line("dialog", 'sharing_tag = ""'),
    sample_line("gateways.carriers", "ringing_within = 0.0"),
    sample_line("location", 'sharing_tag = ""'),
    sample_line("media", "strict_source = false"),
    sample_line("ratelimit", "capacity = 1024"),
    sample_line("tls", 'ciphers = "DEFAULT:@SECLEVEL=1"'),
    sample_line("webhook", "events = [" + EVENTS.replace("\n", " ")),
    Example(
        "No `[auth]`",
        "will be rejected",
        f'[listen]{MARK}\nudp = ["192.0.2.10"]',
        ("[listen]", "[node]\nprotected_mode = false\n[listen]"),
    ),
    Example(
        "The manual's",
        "is a published example",
        f'[node]\nsecret = "a secret of this example, replace it"{MARK}',
        ("a secret of this example, replace it", "9f3c" * 16),
    ),
    *(
        Example("A `legacy-secret`", message, config, ("-secret", "-unused"), "", (("var/legacy-secret", "env:KEY"),))
        for message, config in (
            ("restart 1.4", SECRET.rstrip() + MARK),
            ("stop all nodes", f"{SECRET.rstrip()}{MARK}\n[cluster]\n{NODES}"),
        )
    ),
    Example(
        "A `routing.py` beside",
        "would be ignored",
        f"[routing]{MARK}",
        ("[routing]", '[routing]\nscript = "routing.py"'),
        other_files=(("routing.py", handler()),),
    ),
    *(
        Example("Several domains", "in the others", f"[node]\ndomains = {domains}{MARK}\n{rest}", control)
        for domains, rest, control in (
            ('["a.test", "b.test"]', "[auth]", ("[auth]", "[auth]\nuse_domain = false")),
            ('["a.test", "b.test"]', "", ("b.test", "192.0.2.10")),
            ('["a.test"]', DATABASE, (DATABASE, "")),
        )
    ),
    Example("Users that have only", "SHA-256", f"[auth]{MARK}\nenabled = true", ("true", 'true\nalgorithms = ["MD5"]')),
    Example("`[flood] wrong", "whole office", f"[flood]\nwrong_passwords = 20{MARK}", ("20", "0")),
    Example("`[tables", "no longer expire", f"[tables.spent]{MARK}", (MARK, "\nseconds = 0")),
    Example("`[tables", "TableError", f"[tables.spent]{MARK}", (MARK, "\ncache = true")),
    Example("`[tables", "tutorial's value", f"[tables.spent]\ncapacity = 20_000{MARK}", ("20_000", "50_000")),
    Example(
        "Outgoing TLS",
        "2048 bits",
        f'[listen]\ntls = ["127.0.0.1"]{MARK}\n[tls]\ncertificate = "server.crt"\nkey = "server.key"',
        ("[tls]", '[tls]\nciphers = "DEFAULT:@SECLEVEL=1"'),
    ),
    Example(
        "`answer_bytes",
        "will cause a warning",
        f"[lookups]\nanswer_bytes = 16384{MARK}",
        ("[lookups]\n", LOOKUPS),
    ),
]

POLICY = [
    Example(
        "A policy with a plain",
        "first policy API",
        "",
        ("async", "@sipherd.on_request()\nasync"),
        f"import sipherd\nasync def on_request(request):{MARK}\n    request.reply(404)",
    ),
    Example(
        "A policy with a plain",
        "first policy API",
        "",
        ("proxy.sip.uri", "re"),
        handler(head="import rules"),
        (("rules.py", f"\nimport proxy.sip.uri{MARK}"),),
    ),
    Example(
        "A converted script",
        "convert it again",
        "",
        ("on_every_request", UNCHECKED),
        handler(head=CONVERTED, decorator=f"on_every_request{MARK}"),
    ),
    *(
        Example(
            "A converted script",
            "below_added",
            "",
            control,
            handler(f'request.headers.add("X", "1"){MARK}', head=CONVERTED.replace("with", "by"), decorator=UNCHECKED),
        )
        for control in (('"1"', '"1", below_added=True'), (" by ", " with "))
    ),
    Example(
        "A policy of your own",
        "for this handler too",
        "",
        ("on_every_request", UNCHECKED),
        handler(decorator=f"on_every_request{MARK}"),
    ),
    Example(
        "A copy of `provider.py`",
        "gets no fixes",
        "",
        ("PORTED_OUT", "MOVED"),
        handler(head=f'OURS = "+4930555"{MARK}\nPORTED_OUT = "ported-out"\nCALLBACK_SECONDS = 1800'),
    ),
    *(
        Example("`[auth]`, and a policy that saves", "will need credentials", AUTH + GATEWAY, control, handler(*lines))
        for lines, control in (
            ([f"request.save(){MARK}"], ("save()", "save(authenticate=False)")),
            ([f"request.relay(){MARK}"], NO_AUTH),
            (["if True:", f'    await request.relay_to("carriers"){MARK}'], ("True", "await request.authorize()")),
            (["if True:", f'    await request.relay_to("carriers"){MARK}'], ("True", "request.gateway")),
            *(
                (["if not request.must_authenticate:", f"    uri = {uri}", f"    request.relay(uri){MARK}"], control)
                for uri, control in (
                    ('"sip:100@192.0.2.20"', ("sip:100", "sip:voicemail")),
                    ('f"sip:{request.uri.user}@192.0.2.20"', ("{request.uri.user}", "voicemail")),
                    ('request.uri.replace(host="192.0.2.20")', ('uri.replace(host="192.0.2.20")', "lookup()")),
                )
            ),
        )
    ),
    Example(
        "`[auth]`, and a policy that saves",
        "will need credentials",
        AUTH,
        ("if user is None:", "if user is not None:"),
        handler(
            "call_out(request, await request.authorize())",
            head=f"def call_out(request, user):\n    if user is None:\n        request.relay(){MARK}",
        ),
    ),
    unseen("With `[auth]`, a handler that leaves", "302", AUTH),
    Example(
        "`request.is_anonymous`",
        "unavailable",
        "",
        ("is_anonymous", "from_uri.user"),
        handler(f"request.reply(403 if request.is_anonymous else 404){MARK}"),
    ),
    Example(
        "`result.failure ==",
        "is_unreachable",
        LOOKUPS,
        ('failure == "no connection"', "is_unreachable"),
        handler(
            'result = await request.http_get("http://a.test")',
            f'request.reply(503 if result.failure == "no connection" else 404){MARK}',
        ),
    ),
    Example(
        "`routes()`",
        "to every gateway",
        '[gateways.carriers]\ntable = "dr_gateways"\n' + DATABASE,
        ("request.routes()", '"carriers"'),
        handler(f"await request.relay_to(request.routes()){MARK}"),
    ),
    *(
        Example(
            "A `password_source`", "accept that domain", f'{AUTH}realm = "provider"', fix, handler() + PASSWORD_SOURCE
        )
        for fix in (('realm = "provider"', ""), ("if realm", "if name"))
    ),
    Example(
        "A policy that reads the `address`",
        "lacks the address table",
        DATABASE,
        (DATABASE, ""),
        handler(f"request.reply(403 if request.source_group else 404){MARK}"),
    ),
    *(
        Example(
            "A policy with a constant", message, "", ("COUNTRY", "LABEL"), handler(head=f'\nCOUNTRY = "{code}"{MARK}')
        )
        for code, message in (("UK", "ISO 3166"), ("GB", "pass every limit"))
    ),
    Example(
        "A comparison whose",
        "source_group",
        "",
        ("!= -1", "is not None"),
        handler(f"request.reply(403 if request.source_group != -1 else 404){MARK}"),
    ),
    Example(
        "A dummy value",
        "sql_query()",
        DATABASE,
        (", text=None", ""),
        handler(f'await request.sql_query("select 1::text", text=None){MARK}', "request.reply(404)"),
    ),
    Example(
        "A policy that imports a module",
        "workers.py",
        "",
        ("import workers", ""),
        handler(head="import workers"),
        (("workers.py", f"LIMIT = 1{MARK}"),),
    ),
    Example(
        "`sent.message.named",
        "sent.header()",
        "",
        ("message.named", "header"),
        handler(),
        (("test_routing.py", f'def test(sent):\n    assert sent.message.named("X"){MARK}'),),
    ),
]

SENDERS = [
    Example(
        "An unlisted server",
        "asserts identities",
        "",
        ("default_checks=True", "default_checks=False"),
        handler(decorator="on_every_request(default_checks=True)"),
    ),
    Example(
        "`[auth]`, and a gateway set",
        "will count as a carrier",
        AUTH + MARKED_GATEWAY.replace("carriers", "office"),
        ("office", "office-pbx"),
    ),
    unseen("`[auth]`, and a carrier", "its caller ID is removed", AUTH + GATEWAY, AUTH),
    unseen("`[auth]`, and an unlisted voicemail", "unsolicited MWI", AUTH),
    unseen("A gateway set that must see", "must see extensions", AUTH + GATEWAY, GATEWAY),
    Example(
        "A voicemail server that selects",
        "Diversion",
        MARKED_GATEWAY.replace("carriers", "voicemail"),
        ("voicemail", "carriers"),
    ),
    unseen("A gateway or voicemail server", "P-Asserted-Identity", AUTH + GATEWAY, AUTH),
    Example("A browser phone", "identify a browser", f'[listen]\nws = ["127.0.0.1"]{MARK}', ("ws", "tcp")),
]

CALLS = [
    *(
        Example("Gateways, `[auth]`", "will be tracked", config, ("[node]", "[dialog]\nenabled = true\n[node]"))
        for config in (
            SECRET + MARKED_GATEWAY,
            f"{SECRET}[auth]{MARK}\nenabled = true",
            f'{SECRET}[media]{MARK}\nrtpengine = ["udp:127.0.0.1:2223"]',
            f'{SECRET}[webhook]{MARK}\nurl = "http://a.test"',
        )
    ),
    Example("Gateways, `[auth]`", "will be tracked", f"[dialog]{MARK}\ncapacity = 99", ("capacity = 99", "")),
    Example("A route that takes", "within 20 s", MARKED_GATEWAY + NORTH.replace("north", "south"), (NORTH, "")),
    Example(
        "Parties that fail",
        "OPTIONS and INFO",
        f"[dialog]\n{MARKED_GATEWAY}",
        ("[dialog]", "[dialog]\nping_gateway_calls = false"),
    ),
    unseen("A carrier that sends re-INVITEs", "/24", GATEWAY),
    unseen("A carrier or recorder behind", "IP fragments", GATEWAY),
    Example(
        "A media server that changes",
        "first source",
        f'[media]{MARK}\nrtpengine = ["udp:127.0.0.1:2223"]',
        (MARK, "\nhandover = true"),
    ),
    Example(
        "Topology hiding or B2BUA mode",
        "11 characters longer",
        "[dialog]\nenabled = true",
        ("request.hide_topology()", "pass"),
        handler(f"request.hide_topology(){MARK}", "request.relay(request.lookup())"),
    ),
    Example("A push gateway", "silent push", f'[push]\nurl = "http://a.test"{MARK}', ("http://a.test", "")),
    Example("Gateways or `cdr_tables`", "cdr.jsonl", f"[dialog]\n{MARKED_GATEWAY}", ("g]", 'g]\ncdr_file = ""')),
    Example("A single node that", "keep copies", f'[dialog]\ncdr_file = "cdr"{MARK}', (MARK, "\ncdr_copies = false")),
    Example(
        "A cluster without `[dialog] cdr_copy",
        "no longer be deleted",
        f'{MARKED_CLUSTER}[dialog]\ncdr_file = "cdr"',
        ('"cdr"', '"cdr"\ncdr_copy_bytes = 68_719_476_736'),
    ),
    unseen("`sipherd backup`", "larger backups", GATEWAY),
]

CLUSTERS = [
    Example("A cluster with a database", "will replicate", AUTH + MARKED_CLUSTER, (MARK, "\nprovisioned = false")),
    Example(
        "A cluster with a database",
        "omits the users",
        f'{AUTH}{CLUSTER}provisioned = ["customers"]{MARK}',
        ("customers", "+customers"),
    ),
    Example(
        "`provisioned`, with",
        "sipherd_",
        f'{CLUSTER}provisioned = true{MARK}\n[storage]\nurls = ["mysql://127.0.0.1/sip"]',
        ("mysql://127.0.0.1/sip", "sqlite:///users.db"),
    ),
    *(
        Example(
            "A cluster with tags",
            message,
            f"{CLUSTER}{tags}{MARK}\n[dialog]\nenabled = true",
            ("[dialog]", '[dialog]\nsharing_tag = "vip"'),
        )
        for message, tags in (("only tag", VIRTUAL_IP), ("no node writes", 'tags = { vip = "backup", b = "backup" }'))
    ),
    Example("A cluster node without `seed`", "wait for a peer", MARKED_CLUSTER, (MARK, "\nseed = true")),
    Example(
        "A virtual IP with",
        "lacks the virtual IP",
        f'{CLUSTER}{VIRTUAL_IP}\n[listen]\ntcp = ["127.0.0.10"]\nudp = ["127.0.0.3"]{MARK}',
        ("127.0.0.3", "127.0.0.10"),
    ),
    Example(
        "keepalived's",
        "use_vmac in",
        f"{CLUSTER}{VIRTUAL_IP}{MARK}",
        ("use_vmac", ""),
        other_files=(("../keepalived.conf", KEEPALIVED.replace("virtual_router_id", "use_vmac\nvirtual_router_id")),),
    ),
    unseen(
        "`pacemaker-moving.crm`",
        "fencing device",
        f'{DATABASE}[listen]\nudp = ["192.0.2.10"]\n[dialog]\nenabled = true\ndb_mode = "realtime"',
        'db_mode = "realtime"',
    ),
]

MANAGEMENT = [
    Example("`/mi` or", "admit only root", HTTP.rstrip() + MARK, (MARK, '\npassword = "f3c9f3c9"')),
    Example("`[control] changes`", "has been removed", f"{HTTP}changes = true{MARK}", ("changes = true", "")),
    unseen("A script that reads", "after a 401", HTTP),
    unseen("`sipherd db add-user`", "db add-user", DATABASE),
    unseen("A change of a password", "register again", AUTH),
    unseen("REST or CSV", "move or force", DATABASE),
    unseen("REST to add", "a domain before", f'{HTTP}api_token = "{"9f3c" * 8}"'),
    unseen("A new user or alias", "like an emergency number", DATABASE),
    unseen("The Ansible playbook", "sipherd_test_users", AUTH),
    unseen("An installation by pip", "the extra `lookups`", LOOKUPS),
    unseen("An SQL database", "db upgrade", DATABASE),
    unseen("A pair", "`sipherd setup services` on both", CLUSTER + VIRTUAL_IP, VIRTUAL_IP),
    unseen("The logrotate rules", "logrotate.d", GATEWAY),
    unseen("`sipherd db import-routes`", "import-routes", f'{DATABASE}[gateways.carriers]\ntable = "dr_gateways"'),
    Example(
        "An `init_command`",
        "Galera",
        f'[storage]\nurls = ["mysql://127.0.0.1/sip?init_command=SET%20SESSION%20wsrep_sync_wait=3"]{MARK}',
        ("?init_command=SET%20SESSION%20wsrep_sync_wait=3", ""),
    ),
    unseen("Prometheus", "Prometheus rules", '[metrics]\nlisten = "127.0.0.1:9090"'),
]

EXAMPLES = [*CONFIGURATION, *POLICY, *SENDERS, *CALLS, *CLUSTERS, *MANAGEMENT]
