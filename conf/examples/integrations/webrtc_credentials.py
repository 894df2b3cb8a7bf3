"""Ephemeral credentials for WebRTC clients, in the format of the TURN REST API.

Your web application shares a secret with this server, and gives each logged-in browser:

    username = "<Unix time of expiry>:<user>"
    password = base64(HMAC-SHA1(secret, username))

The browser then registers and calls as sip:<user>@example.com. No password is stored anywhere.
"""

import base64
import hmac
import os
import re
import time

import sipherd

REALM = "example.com"  # credentials must not be valid in another tenant's domain
SECRET = os.environ.get("WEBRTC_SECRET", "").encode()
USERNAME_PATTERN = re.compile(r"(\d{1,12}):([\w.+-]+)", re.ASCII)


def parse_ephemeral_username(username: str) -> str | None:
    """Return the SIP user from a username of the form "<expiry time>:<user>". Return None if the
    username is malformed or has expired.
    """
    match = USERNAME_PATTERN.fullmatch(username)
    return match[2] if match and int(match[1]) > time.time() else None


@sipherd.password_source
async def find_password(server: sipherd.Server, username: str, realm: str) -> str | None:
    """Compute the password that the web application has issued for a username."""
    if not SECRET or realm != REALM or parse_ephemeral_username(username) is None:
        return None
    return base64.b64encode(hmac.digest(SECRET, username.encode(), "sha1")).decode()


@sipherd.on_request()
async def route(request: sipherd.Request) -> None:
    """Register an authenticated browser, or forward its request to a local user."""
    if not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif account := await request.authorize(check_user=False):
        # Passwords are cached, so the expiry is checked again for every request.
        user = parse_ephemeral_username(account.name)
        address = request.to_uri if request.method == "REGISTER" else request.from_uri
        if user is None or str(address) != f"sip:{user}@{account.domain}":
            request.reply(403)
        elif request.method == "REGISTER":
            request.save()
        else:
            request.relay(request.lookup())
