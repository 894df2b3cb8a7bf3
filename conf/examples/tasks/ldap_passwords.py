"""Passwords from LDAP with ldap3, a blocking library.

Digest authentication needs the clear password or an HA1, so a hash such as {SSHA} cannot be used.
"""

import ssl
from pathlib import Path

import ldap3
from ldap3.utils.conv import escape_filter_chars

import sipherd

REALM = "example.com"  # the directory has the users of this domain only
LDAP_URL = "ldap://127.0.0.1:389"  # use ldaps:// for another host
BIND_DN = "cn=sipherd,dc=example,dc=com"
BIND_PASSWORD_FILE = Path(__file__).with_name("ldap.secret")
SEARCH_BASE = "dc=example,dc=com"
ATTRIBUTE = "userPassword"


@sipherd.task(timeout=1.5)
def read_password(username: str) -> str | None:
    """Return a user's password, or None. Each call connects, because threads cannot share an ldap3 connection."""
    server = ldap3.Server(LDAP_URL, get_info=ldap3.NONE, connect_timeout=1, tls=ldap3.Tls(validate=ssl.CERT_REQUIRED))
    secret = BIND_PASSWORD_FILE.read_text().strip()
    with ldap3.Connection(server, BIND_DN, secret, raise_exceptions=True, receive_timeout=1) as ldap:
        ldap.search(SEARCH_BASE, f"(uid={escape_filter_chars(username)})", attributes=["uid", ATTRIBUTE])
        for entry in (each.get("raw_attributes") for each in ldap.response):
            # LDAP ignores case, but "Alice" would be another SIP user than "alice".
            if entry and username.encode() in entry["uid"] and entry[ATTRIBUTE]:
                return str(entry[ATTRIBUTE][0], "utf-8")
    return None


@sipherd.password_source
async def find_password(server: sipherd.Server, username: str, realm: str) -> str | None:
    """Look up a password, which the server then caches."""
    if realm != REALM or not username or not username.isprintable():
        return None
    try:
        return await read_password(username)
    except sipherd.TaskError as error:
        raise LookupError(error) from None  # LDAP is down: cached passwords stay valid


@sipherd.on_request("REGISTER")
async def on_register(request: sipherd.Request) -> None:
    """Register an authenticated phone."""
    if await request.authorize():
        request.save()


@sipherd.on_request("INVITE")
async def on_invite(request: sipherd.Request) -> None:
    """Let authenticated users call each other."""
    if await request.authorize():
        request.relay(request.lookup())
