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

from proxy.routing.request import Request
from proxy.routing.server import Server

SECRET = os.environ.get("WEBRTC_SECRET", "").encode()
USERNAME = re.compile(rb"(\d{1,12}):([\w.+-]+)")


def user_of(username: bytes) -> bytes | None:
    """Return the user in an ephemeral username; None if it is malformed or has expired."""
    found = USERNAME.fullmatch(username)
    return found[2] if found and int(found[1]) > time.time() else None


async def find_password(server: Server, name: bytes, realm: bytes) -> bytes | None:
    """Compute the password that the web application has issued for a username."""
    if not SECRET or user_of(name) is None:
        return None
    return base64.b64encode(hmac.digest(SECRET, name, "sha1"))


async def on_request(request: Request) -> None:
    """Route a new request."""
    if request.in_dialog:
        if request.came_by_our_route:
            request.relay()
        else:
            request.reply(404, "Not here")
    elif request.has_route or not request.is_for_us:
        request.reply(403, "Relay Forbidden")
    elif account := await request.authorize(own=False):
        # Passwords are cached, so the expiry is checked again for every request.
        user = user_of(account.name)
        message = request.message
        address = message.to_uri if request.method == "REGISTER" else message.from_uri
        if user is None or address != b"sip:%b@%b" % (user, account.domain):
            request.reply(403)
        elif request.method == "REGISTER":
            request.save()
        else:
            request.record_route()
            request.relay(request.lookup())
