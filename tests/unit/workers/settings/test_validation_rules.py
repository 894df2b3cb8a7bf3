"""Tests that each validation rule rejects invalid settings and accepts similar valid ones."""

from __future__ import annotations

import tomllib
from itertools import chain, product
from string import ascii_letters, digits

import pytest
from pydantic import ValidationError

from tests.support.workers.config_files import config_errors, load_config_text
from workers.settings.node import NodeSettings
from workers.settings.sections import Config

PAIR = '[cluster]\nbind = "tcp://127.0.0.1"\ninsecure = true\npeers = { 2 = "tcp://127.0.0.2" }\n'
NODE = '[node]\nsecret = "0123456789abcdef"\n'
TWO = NODE + PAIR
OTHER = 'peers = { 2 = "tcp://127.0.0.2" }\n'
MEMBER = '[gateways.a.members]\nnorth = { uri = "sip:192.0.2.1"'
URLS = '[storage]\nurls = ["sqlite:///a.db"]\n'
REDIS = "[storage]\nurls = ['redis://h']\n"
SQL_ONLY = URLS + 'mode = "sql-only"\n'
PIPES = ", ".join(f"{{ name = 'p{n}', limit = 1 }}" for n in range(16))
TAGS = "tags = {{ {} }}"
FULL = "\n".join(f"g{n} = {{ uri = 'sip:192.0.2.1' }}" for n in range(4_096))
FROM_DATABASE = NODE + PAIR.partition("peers")[0] + "from_database = true\n"
FURTHER = "[[cluster.further]]\nid = 2\ncontents = []\n"
KEY = "a" * 40
VIP = 'tags = { vip = "backup" }'
CALLS = "[dialog]\nenabled = true\n"


def redis(address: str) -> str:
    """Return a [storage] section with a Redis URL that points at `address`."""
    return REDIS.replace("//h", f"//{address}")


def rtpengine(address: str) -> str:
    """Return a [media] section with one media relay."""
    return f'[media]\nrtpengine = ["{address}"]'


def peers(count: int) -> str:
    """Return a [cluster] section with `count` peers."""
    listed = ", ".join(f'{n} = "tcp://127.0.0.{n}"' for n in range(2, count + 2))
    return f"{NODE}{PAIR.partition('peers')[0]}peers = {{ {listed} }}\n"


# For each rule: an invalid configuration, part of its error message, and a valid one.
# fmt: off
RULES = [
    ('[auth]\nrealm = "a\\"b"', "must not contain quotes", '[auth]\nrealm = "a b"'),
    ("[auth]\nrealm = 'a\\b'", "must not contain quotes", "[auth]"),
    ("[auth]\ncache_ttl = 9\nstale_seconds = 8", "needs cache_ttl <= stale_seconds",
     "[auth]\ncache_ttl = 9\nstale_seconds = 9"),
    (TWO + 'homes = { "10.0.0.1" = [1, 2], "10.0.0.2" = [2] }', "lists a node twice",
     TWO + 'homes = { "10.0.0.1" = [1], "10.0.0.2" = [2] }'),
    (TWO.replace("tcp://127.0.0.2", "127.0.0.2"), "is not a tcp URL", TWO),
    (TWO.replace("tcp://127.0.0.2", "bin:127.0.0.2"), "is not a tcp URL", TWO),
    (TWO.replace("127.0.0.2", "0.0.0.0"), "is a wildcard address", TWO),
    (TWO.replace("127.0.0.2", "127.0.0.2:65535"), "heartbeats need the next port",
     TWO.replace("127.0.0.2", "127.0.0.2:65534")),
    (TWO + TAGS.format(", ".join(f"t{n} = {{}}" for n in range(65))),
     "7: [cluster] has more than 64 sharing tags",
     TWO + TAGS.format(", ".join(f"t{n} = {{}}" for n in range(64)))),
    (TWO.replace("2 =", "0 ="), "is not a valid node ID",
     TWO.replace("2 =", "65535 =")),
    (TWO + TAGS.format(f"{'t' * 65} = {{}}"), "is not a valid tag name: use 1 to 64",
     TWO + TAGS.format(f"{'t' * 64} = {{}}")),
    *((TWO + TAGS.format(f"'{name}' = {{}}"), "not a valid tag name", TWO) for name in ("", "ä")),
    (TWO + "homes = { '10.0.0.1' = [true] }", "true is not a valid node ID", TWO),
    (TWO + f"provisioned = true\n{REDIS}", "7: [cluster] provisioned needs an SQL database",
     TWO + f"provisioned = true\n{URLS}"),
    (f"{FROM_DATABASE}{REDIS}", "from_database needs an SQL database", FROM_DATABASE + URLS),
    (TWO + "beat_ms = 100\nsilence_ms = 299",
     "8: [cluster] silence_ms must be at least three times beat_ms, 300",
     TWO + "beat_ms = 100\nsilence_ms = 300"),
    (peers(64), "6: [cluster] peers: at most 63 are allowed", peers(63)),
    (TWO + FURTHER + "peers" + peers(64).partition("peers")[2], "10: [cluster] 2: peers: at m", ""),
    (FROM_DATABASE + FURTHER + 'peers = { 2 = "tcp://127.0.0.2" }',
     "has both peers and from_database",
     FROM_DATABASE + FURTHER),
    (FROM_DATABASE + OTHER, "7: [cluster] has both peers and from_database", FROM_DATABASE),
    *((TWO + f'contents = ["{name}"]', f"contents has {name}, but [dialog] is not enabled",
       TWO + f'contents = ["{name}"]\n' + CALLS)
      for name in ("dialogs", "subscriptions", "profiles")),
    ("[cluster]\nrepair_seconds = 7", "1: [cluster] needs bind, or node 1 in peers", "[cluster]\nseed = false"),
    (PAIR, "1: [cluster] needs a [node] secret", TWO),
    (TWO.replace(OTHER, ""), "3: [cluster] needs peers, or from_database = true", TWO),
    (TWO.replace("2 =", "1 ="), "6: [cluster] peers lists node 1, which is this node", TWO),
    (peers(2).replace(NODE, f"{NODE}id = 3\n"), "7: [cluster] peers lists node 3, which is this",
     TWO.replace(NODE, f"{NODE}id = 3\n").replace("2 =", "1 =")),
    (TWO + FURTHER + OTHER.replace("2 =", "3 = 'tcp://127.0.0.2', 2 ="),
     "10: [cluster] 2: peers gives two nodes the same address", TWO),
    (TWO.replace(".2", ".1"), "6: [cluster] peers: node 2 has the same address as this node", TWO),
    (TWO.replace("2 =", "x ="), 'peers.x "x" is not a valid node ID', TWO),
    (TWO.replace("2 =", "3 = 'tcp://127.0.0.2', 2 ="),
     "6: [cluster] peers gives two nodes the same address",
     TWO.replace("2 =", "3 = 'tcp://127.0.0.3', 2 =")),
    (TWO.replace("127.0.0.1", "10.0.0.1") + f"provisioned = true\n{URLS}",
     "7: [cluster] provisioned needs keys: us",
     TWO.replace("127.0.0.1", "10.0.0.1")),
    (TWO.replace("insecure = true", f"peer_keys = {{ 2 = '{KEY}' }}"), "needs key_file", TWO),
    (TWO + 'key_file = "x"', "5: [cluster] has both keys and insecure = true", TWO),
    (TWO + f"peer_keys = {{ 2 = '{KEY}' }}", "has both keys and insecure = true", TWO),
    (TWO + 'peer_keys = { 2 = "short" }', 'peer_keys.2 "short" is not a public key', TWO),
    (TWO + f'contents = ["location"]\n{SQL_ONLY}', "are only in the database",
     TWO + f"contents = []\n{SQL_ONLY}"),
    (TWO + "[registrar]\nmatch_call_id = true", "contents has location, but bindings",
     TWO + "contents = []\n[registrar]\nmatch_call_id = true"),
    (TWO + FURTHER + OTHER + "[registrar]\nmatch_call_id = true", "1: contents has location", ""),
    (TWO + 'contents = ["calls"]', 'contents "calls" is not one of location,', TWO),
    (TWO + FURTHER.replace("2", "1") + OTHER, "7: [cluster] gives two clusters the same id",
     TWO + FURTHER + OTHER),
    (TWO + FURTHER + OTHER.replace(".2", ".3"), "10: [cluster] 2: peers: node 2 has two addresses",
     TWO + FURTHER + OTHER),
    (TWO + FURTHER, "7: [cluster] 2: needs peers", TWO + FURTHER + OTHER),
    (TWO + f"{VIP}\n{FURTHER}{OTHER}{VIP}", "7: [cluster] gives two sharing tags the same name",
     TWO + f"{VIP}\n{FURTHER}{OTHER}{VIP.replace('vip', 'b')}"),
    (TWO + VIP.replace("backup", "active"), 'tags.vip "active" must be "backup" or', TWO + VIP),
    (TWO + VIP.replace("vip", '"a/1"'), 'tags.a/1 "a/1" is not a valid tag name', TWO + VIP),
    (TWO + 'tags = { a = { address = "x" } }', 'tags.a.address "x" is not an IP address',
     TWO + 'tags = { a = { address = "::1" } }'),
    ('[control]\nhttp = "10.0.0.1"', "http needs a password",
     '[control]\nhttp = "192.0.2.1"\npassword = "secret"'),
    ("[control]\npassword = 5", "must be a quoted string", "[control]\npassword = '5'"),
    ('[control]\nusername = "a:b"', "may not contain a colon", '[control]\nusername = "a"'),
    ('[dialog]\nprofiles = ["a"]\nprofiles_no_value = ["a"]', "list a profile twice",
     '[dialog]\nprofiles = ["a"]\nprofiles_no_value = ["b"]'),
    (URLS + "[dialog]\ncdr_tables = true\ncdr_file = ''", "needs cdr_file",
     URLS + '[dialog]\ncdr_tables = true\ncdr_file = "a"'),
    ('[flood]\ntrusted = ["10.0.0.1/8"]', "is not a network", '[flood]\ntrusted = ["10.0.0.0/8"]'),
    ("[flood]\ntrusted = [5]", "5 is not a network", ""),
    ('[metrics]\ncounters = ["1a"]', "is not a valid name", '[metrics]\ncounters = ["a1"]'),
    (f"[gateways.b]\n[gateways.a]\n[gateways.a.members]\n{FULL}\n{rtpengine('192.0.2.7')}",
     "2: [gateways] has 4,097 gateways",
     f"[gateways.a.members]\n{FULL}\n[gateways.b.members]\ng0.uri = 'sip:192.0.2.1'"),
    (f"{MEMBER}, prefix = 'a b' }}", "valid dial prefix", f"{MEMBER}, prefix = '+49' }}"),
    (f"{MEMBER}, prefix = '0 ' }}", "valid dial prefix", f"{MEMBER}, prefix = '*0#' }}"),
    (f"{MEMBER}, prefix = ' 0' }}", "valid dial prefix", f"{MEMBER}, prefix = '' }}"),
    (f"{MEMBER}, contact_params = 'a' }}", "parameter list", f"{MEMBER}, contact_params = ';a' }}"),
    (f'{MEMBER}, contact_params = ";a\\r\\nb: c" }}', "not a valid parameter list", f"{MEMBER} }}"),
    (f"{MEMBER}, our_name = 'a b' }}", "not a host name with a", f"{MEMBER}, our_name = 'a' }}"),
    (f"{MEMBER}, our_name = 'a:65536' }}", "not a host name with", f"{MEMBER}, our_name = '' }}"),
    (f"{MEMBER}, our_name = 'a:0' }}", "not a host name", f"{MEMBER}, our_name = 'a:65535' }}"),
    *((f"{MEMBER}, our_name = 'a:{port}' }}", "not a host name", "") for port in ("", "\u0665")),
    (f"{MEMBER}, registrar = '192.0.2.300' }}", "300", f"{MEMBER}, registrar = '192.0.2.30' }}"),
    (f"{MEMBER}, registrar = 'a b' }}", "is not a SIP URI", f"{MEMBER}, registrar = '' }}"),
    (f"{MEMBER} }}\n[gateways.a]\ntable = 'dispatcher'\n{URLS}", "1: [gateways.a] has both members",
     f"[gateways.a]\ntable = 'dispatcher'\n{URLS}"),
    ("[gateways.a]\norder = 'free'\n[dialog]\nenabled = false", "2: [gateways.a] order free needs [dialog]",
     "[gateways.a]\norder = 'free'\n[dialog]\nenabled = true"),
    (f"{MEMBER} }}\nsouth = {{ uri = 'h', calls = 1 }}\n[dialog]\nenabled = false",
     "3: [gateways.a] south sets calls or user", f"{MEMBER}, calls = 1 }}"),
    (f"{MEMBER}, username = 'a' }}\n[dialog]\nenabled = false", "sets calls or username",
     f"{MEMBER}, username = 'a' }}"),
    (f"{MEMBER}, listener = '127.0.0.1:5061' }}", "2: [gateways.a] north has a listener that is",
     f"{MEMBER}, listener = '127.0.0.1' }}\n[listen]\nudp = ['[::1]', '127.0.0.1']"),
    (f"{MEMBER} }}\n{MEMBER.replace('.a.', '.b.')}, strip = 1 }}", "north in [gateways.a]",
     f"{MEMBER} }}\n{MEMBER.replace('.a.', '.b.')}, weight = 2, priority = 3 }}"),
    (f"{MEMBER}, calls = 1 }}\n{MEMBER.replace('.a.', '.b.')}, calls = 2 }}\n{CALLS}",
     "differs from the gateway north", f"{MEMBER}, calls = 1 }}\n{CALLS}"),
    ("[gateways.b]\n[gateways.a]\ntable = 'dispatcher'", "3: [gateways.a] table needs a database",
     f"[gateways.a]\ntable = 'dispatcher'\n{URLS}"),
    ("[media]\ntable = 'rtpengine'", "table needs a database", f"[media]\ntable = ''\n{URLS}"),
    (f"[auth]\nenabled = true\n{REDIS}", "enabled needs an SQL database",
     "[auth]\nenabled = true\n[storage]\nurls = ['redis://h', 'sqlite:///a.db']"),
    (CALLS + f"db_mode = 'realtime'\n{REDIS}", "db_mode needs an SQL",
     CALLS + "db_mode = 'realtime'\n" + URLS),
    ('[listen]\nudp = ["224.0.0.9"]', "must be a unicast address", '[listen]\nudp = ["223.0.0.9"]'),
    ('[listen]\nudp = ["255.255.255.255"]', "must be a unicast address", ""),
    ('[listen]\nudp = ["127.0.0.1", "127.0.0.1:5060"]', "udp lists an address twice",
     '[listen]\nudp = ["127.0.0.1", "127.0.0.1:5061"]'),
    ('[listen]\nudp = ["10.0.0.5=203.0.113"]', "is not an IP address", ""),
    ('[listen]\nudp = ["10.0.0.5:5070=0.0.0.0"]', "has a wildcard as its advertised", ""),
    ('[listen]\nudp = ["10.0.0.5=[2001:db8::5]"]', "of a different IP family",
     '[listen]\nudp = ["[::1]=[2001:db8::5]"]'),
    ('[listen]\nudp = ["[::1]=10.0.0.5"]', "of a different IP family", ""),
    ('[listen]\nudp = ["10.0.0.5=203.0.113.5", "203.0.113.5"]', "same advertised address",
     '[listen]\nudp = ["10.0.0.5=203.0.113.5", "10.0.0.6=203.0.113.5:5061"]'),
    (rtpengine("engine..example"), "is not an IP address", "[media]"),
    (rtpengine("192.0.2.7:65536"), "has a port outside 1 to 65535", rtpengine("192.0.2.7:65535")),
    (rtpengine("one == 192.0.2.7"), "has a set ID outside 0 to 2147483647", "[media]"),
    (rtpengine("2147483648 == 192.0.2.7"), "has a set ID outside 0 to 2147483647", "[media]"),
    (rtpengine("192.0.2.7=0"), "has a weight outside 1 to 1000", "[media]"),
    (rtpengine("192.0.2.7=1001"), "has a weight outside 1 to 1000", "[media]"),
    (rtpengine("192.0.2.7=much"), "has a weight outside 1 to 1000", "[media]"),
    ('[listen]\ntcp = ["127.0.0.1"]\nws = ["127.0.0.1:5060"]', "wss list an address twice",
     '[listen]\ntcp = ["127.0.0.1"]\nws = ["127.0.0.1:5061"]'),
    ('[listen]\ntls = ["127.0.0.1"]\nwss = ["127.0.0.1:5061"]', "wss list an address twice", ""),
    ('[listen]\ntls = ["127.0.0.1"]', "2: [listen] tls needs [tls] cert", "[listen]\ntls = []"),
    ('[listen]\ntls = ["127.0.0.1"]\nwss = ["127.0.0.1"]', "tls needs [tls] certificate", ""),
    ('[listen]\nwss = ["127.0.0.1"]', "wss needs [tls] certificate", "[listen]\nwss = []"),
    ("[node]\nruntime_dir = '/dev/null'", "is not a directory", "[node]\nruntime_dir = '/nowhere'"),
    ("[node]\nruntime_dir = ''", "must be a file or directory path", ""),
    ('[push]\napple_key = "AuthKey_A.p8"', "cannot be read: No such file", ""),
    ("[control]\nhttp = '127.0.0.1:1'\naccounts = [{ name = 'a', password = 'b', tenant = 'a.example' }]\n"
     "[auth]\nuse_domain = false", "need [auth] use_domain", ""),
    ('[push]\nservices = ["apnS"]', "in lower case", '[push]\nservices = ["apns"]'),
    (SQL_ONLY + "[push]\nurl = 'http://h'", "4: [push] does not work with [storage] mode",
     URLS + "[push]\nurl = 'http://h'"),
    (SQL_ONLY + "[push]\ngoogle_account = '/dev/null'", "does not work with [storage] mode",
     URLS + "[push]\ngoogle_account = '/dev/null'"),
    ('[push]\nurl = "http://a b"', "must begin with http:// or", '[push]\nurl = "http://192.0.2.9"'),
    ('[routing]\nscript = "/"', "cannot be read: Is a directory", ""),
    ('[push]\napple_key = "AuthKey_A.p8.old"', "keep Apple's file name", ""),
    ('[push]\napple_key = "key.p8"', "Apple's file name, such as AuthKey_ABC123DEFG.p8, which", ""),
    ("[registrar]\nmin_expires = 3601", "needs min_expires <= default_expires <= max_expires",
     "[registrar]\nmin_expires = 3600"),
    ("[registrar]\nmax_expires = 3599", "needs min_expires <= default_expires <= max_expires",
     "[registrar]\nmax_expires = 3600"),
    ('[resolver]\nnameservers = ["192.0.2.1", "192.0.2.2:5353"]', "all listen on the same port",
     '[resolver]\nnameservers = ["192.0.2.1:5353", "192.0.2.2:5353"]'),
    ("[media]\nhandover = true\nstrict_source = true", "cannot have both strict_source and handover",
     "[media]\nhandover = true"),
    ("[ratelimit]\nwindow_size = 1\nslot_period = 1000", "multiple of slot_period, with at",
     "[ratelimit]\nwindow_size = 1\nslot_period = 500"),
    ("[ratelimit]\nwindow_size = 1\nslot_period = 300", "multiple of slot_period, with at",
     "[ratelimit]\nwindow_size = 3\nslot_period = 300"),
    ("[ratelimit]\nwindow_size = 257\nslot_period = 1000", "needs at most 256 slot_periods",
     "[ratelimit]\nwindow_size = 256\nslot_period = 1000"),
    ('[ratelimit]\npipes = [{ name = "a", limit = 1 }, { name = "a", limit = 2 }]', "a pipe twice",
     '[ratelimit]\npipes = [{ name = "a", limit = 1 }, { name = "b", limit = 2 }]'),
    (f"[ratelimit]\ncapacity = 16\npipes = [{PIPES}, {{ name = 'x', limit = 1 }}]", "than its cap",
     f"[ratelimit]\ncapacity = 16\npipes = [{PIPES}]"),
    ('[routing]\nemergency = ["11+"]', "must be a number, a",
     '[routing]\nemergency = ["URN:service:x"]'),
    ("[storage]\nurls = [5]", "must be a quoted string", URLS),
    ('[storage]\nurls = ["sqlite:///a", "sqlite:///a"]', "lists a database twice", URLS),
    (SQL_ONLY + 'policy = "parallel"', "supports only one database", URLS + 'policy = "parallel"'),
    (SQL_ONLY + 'policy = "any"', "policy must be", SQL_ONLY + 'policy = "round-robin"'),
    (URLS + 'mode = "full-sharing-cachedb-cluster"', "needs a key-value store", URLS),
    (REDIS + 'mode = "sql-only"', "mode sql-only needs an SQL database: with redis://", REDIS),
    (REDIS.replace("['", "['sqlite:///a', '") + 'mode = "sql-only"', "sql-only needs an SQL",
     REDIS),
    (REDIS + 'mode = "single-instance-no-db"', "stores no registrations",
     REDIS + 'mode = "full-sharing-cachedb-cluster"'),
    (REDIS + '[gateways.all]\ntable = "dispatcher"', "[gateways.all] table needs an SQL", REDIS),
    (REDIS + '[media]\ntable = "rtpengine"', "[media] table needs an SQL", REDIS),
    (redis("h/opensips"), "a database by number", redis("h:1/15")),
    (redis("h:port/0"), "must name one host", redis("[::1]")),
    (redis("h1,h2"), "must name one host", REDIS),
    (redis("h:0"), "must name one host", REDIS),
    (redis(""), "must name one host", REDIS),
    (redis(":a#b@h"), "write %23 or %2F", redis(":a%23b@h")),
    (redis(":a/b@h"), "write %23 or %2F", redis(":a%2Fb@h")),
    (redis("h?socket_timeout=1&db=2"), "unknown options after the ?", REDIS),
    (redis("h?socket_timeout"), "unknown options after the ?", REDIS),
    (redis("h?socket_timeout=1.2.3"), "unknown options after the ?",
     redis("h?socket_timeout=1.5&socket_connect_timeout=2")),
    (redis("h?db=2").replace("redis:", "rediss:"), "unknown options after the ?", REDIS),
    (redis("h?ssl_ca_certs=a"), "unknown options after the ?",
     REDIS.replace("redis://h", "rediss://h?ssl_ca_certs=a")),
    ('[tls]\nkey = "/dev/null"', "needs certificate, the default for", "[tls]"),
    ('[tls]\ncertificate = "/dev/null"', "2: [tls] /dev/null is empty", "[tls]"),
    ('[[tls.more]]\ncertificate = "/dev/null"', "needs certificate, the default", "[tls]"),
    ('[trace]\nhep = "192.0.2.7"', "must have the form", '[trace]\nhep = "udp:192.0.2.7"'),
    ('[webhook]\nsecret = "whsec_MDEyMzQ1Njc4OWFiY2Rl"', "at least 16 bytes", "[webhook]"),
    (TWO + 'witness = "192.0.2.3:6379"', 'must be a Redis URL: write "redis://',
     TWO + 'witness = "redis://192.0.2.3:6379"'),
    (TWO + 'witness = "mysql://192.0.2.3"', "must be a Redis URL", TWO + 'witness = "rediss://192.0.2.3"'),
    ('[webhook]\nsecret = "MDEyMzQ1Njc4OWFiY2RlZg=="', "must be whsec_ followed by",
     '[webhook]\nsecret = "whsec_MDEyMzQ1Njc4OWFiY2RlZg=="'),
]
# fmt: on


@pytest.mark.parametrize(("text", "message", "right"), RULES, ids=[words for _, words, _ in RULES])
def test_rule_rejects_invalid_and_accepts_valid_config(tmp_path, text, message, right):
    (error,) = config_errors(tmp_path, text)
    assert message in error
    assert not error.endswith("."), "the message has no full stop, because one is added later"
    load_config_text(tmp_path, right)


@pytest.mark.parametrize(
    ("text", "longest", "signs"),
    [
        ("[dialog]\nprofiles = ['{}']", 31, "_.-"),
        ("[metrics]\ncounters = ['{}']", 63, "_"),
        ("[gateways.'{}']", 64, "_.-"),
        ("[tables.'{}']", 32, "_-"),
        ("[cluster]\nprovisioned = ['{}']", 64, "_"),
    ],
)
def test_names_allow_letters_digits_and_some_punctuation(text, longest, signs):
    def is_taken(name: str) -> bool:
        try:
            Config.model_validate(tomllib.loads(text.format(name)))
        except (ValidationError, tomllib.TOMLDecodeError):
            return False
        return True

    assert [is_taken("a" * length) for length in (0, 1, longest, longest + 1)] == [0, 1, 1, 0]
    accepted = {character for character in map(chr, range(32, 256)) if is_taken(f"a{character}")}
    assert accepted == {*ascii_letters, *digits, *signs}


def test_domain_labels_begin_and_end_with_letter_or_digit():
    for name in map("".join, chain.from_iterable(product("A-_.", repeat=n) for n in range(1, 6))):
        labels = name.removesuffix(".").split(".")
        if all(label[:1] + label[-1:] == "AA" for label in labels):
            assert NodeSettings(domains=(name,)).domains == (name.lower().removesuffix("."),)
        else:
            with pytest.raises(ValidationError, match="is not a domain name"):
                NodeSettings(domains=(name,))
