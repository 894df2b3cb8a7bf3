"""Direct delivery of push notifications to Apple (APNs) and Google (FCM)."""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import httpx2
import jwt
import orjson

from workers.lookups.unknown_tokens import (
    UNKNOWN_DEVICE_TOKEN_STATUS,
    VOIP_TOKEN_NOT_ALLOWED_STATUS,
    is_device_token_unknown,
)
from workers.settings.push import APNS_PROVIDERS, APPLE_KEY_FILE_NAME_PATTERN, FCM_PROVIDERS, PushSettings

PUSH_SERVICE_URLS: Final = {
    "apns": "https://api.push.apple.com",
    "apns.dev": "https://api.sandbox.push.apple.com",
    "fcm": "https://fcm.googleapis.com",
}
_FCM_OAUTH_SCOPE: Final = "https://www.googleapis.com/auth/firebase.messaging"
_MAX_FCM_TTL_S: Final = 28 * 86_400
_URGENT_REFRESH_S: Final = 300  # before a binding expires
_JWT_BEARER_GRANT_TYPE: Final = "urn:ietf:params:oauth:grant-type:jwt-bearer"
_AUTH_TOKEN_RETRY_DELAY_S: Final = 2.0  # retry delay after failing to obtain an auth token
# Apple accepts a token for 20 to 60 minutes, Google for an hour
AUTH_TOKEN_LIFETIME_S: Final = 2_400
# the app belongs to another team, for which the key is not valid
_APNS_TEAM_ID_MISMATCH_STATUS: Final = 403
_APNS_PN_PARAM_PATTERN: Final = re.compile(r"(?:([A-Z0-9]{10})\.)?([A-Za-z0-9.-]+)")  # team ID and bundle ID

# Connections are multiplexed and kept open: Apple treats frequent reconnects as an attack.
_HTTP_CONNECTION_POOL_LIMITS: Final = httpx2.Limits(max_connections=16, keepalive_expiry=None)
# keeps firewall state alive, and detects quickly when it is lost
_TCP_KEEPALIVE_SOCKET_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 60),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 10),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 3_000),
)


def _create_http2_client() -> httpx2.AsyncClient:
    """Create an HTTP/2 client with long-lived connections."""
    transport = httpx2.AsyncHTTPTransport(
        http1=False, http2=True, limits=_HTTP_CONNECTION_POOL_LIMITS, socket_options=_TCP_KEEPALIVE_SOCKET_OPTIONS
    )
    return httpx2.AsyncClient(transport=transport)


def _sign_jwt(claims: dict[str, object], key_pem: str, algorithm: str, headers: dict[str, str] | None = None) -> str:
    """Return a JWT with these claims, signed with a private key."""
    # PyJWT 2.16 has introduced `Key`, and deprecated passing the PEM text.
    key = jwt.Key.load(key_pem, algorithm) if hasattr(jwt, "Key") else key_pem
    return jwt.encode(claims, key, algorithm, headers)


class PushAuthToken:
    """Auth token for one push service, renewed when it expires or the service rejects it."""

    def __init__(self, token_factory: Callable[[int], Awaitable[str]]) -> None:
        self.token_factory = token_factory
        self.token = ""
        self.created_at = 0.0
        # backoff before the next renewal while tokens keep being rejected
        self.renewal_backoff_s = 0.0
        self.retry_renewal_at = 0.0
        self.renewal_lock = asyncio.Lock()

    async def get(self, rejected_token: str = "") -> str:
        """Return the token that authenticates this server to the push service. It is renewed first
        if it has expired or if it is `rejected_token`, which the service has just rejected.

        Renewals back off, because the services also reject tokens that are renewed too often.
        """
        async with self.renewal_lock:
            now = time.time()
            max_age_s = self.renewal_backoff_s if rejected_token == self.token else AUTH_TOKEN_LIFETIME_S
            if time.monotonic() < self.retry_renewal_at:
                raise ConnectionError("authentication at the push service failed")
            if not 0 <= now - self.created_at < max_age_s:  # the clock may have been set back
                try:
                    self.token, self.created_at = await self.token_factory(int(now)), now
                except BaseException:  # includes the cancellation of a push that has timed out
                    self.retry_renewal_at = time.monotonic() + _AUTH_TOKEN_RETRY_DELAY_S
                    raise
                self.renewal_backoff_s = (
                    min(max(1.0, 2 * self.renewal_backoff_s), AUTH_TOKEN_LIFETIME_S) if rejected_token else 0.0
                )
            return self.token


class PushServiceClient:
    """Sends push notifications directly to Apple (APNs) and Google (FCM). A service can be used
    only if its key is configured. `base_url_by_provider` maps each `pn-provider` value to the
    service's URL.
    """

    def __init__(self, settings: PushSettings, base_url_by_provider: dict[str, str] = PUSH_SERVICE_URLS) -> None:
        self.base_url_by_provider = base_url_by_provider
        self.apns_signing_key, self.apple_key_id = "", ""
        self.google_account: dict[str, str] = {}
        self.apple_team_id = settings.apple_team
        self.apns_auth_token = PushAuthToken(lambda now: self._create_apns_token(self.apple_team_id, now))
        self.fcm_auth_token = PushAuthToken(self._fetch_fcm_token)
        if settings.apple_key is not None:
            self.apns_signing_key = settings.apple_key.read_text()
            match = APPLE_KEY_FILE_NAME_PATTERN.fullmatch(settings.apple_key.name)
            self.apple_key_id = match[1] if match else ""
        if settings.google_account is not None:
            self.google_account = orjson.loads(settings.google_account.read_bytes())
        self.client = _create_http2_client()

    def supports_provider(self, provider: str) -> bool:
        """Return True if pushes for this `pn-provider` value can be sent directly."""
        return bool(
            (self.apns_signing_key and provider in APNS_PROVIDERS)
            or (self.google_account and provider in FCM_PROVIDERS)
        )

    async def send(self, push: dict[str, Any]) -> int:
        """Send a push; return the HTTP status, 410 if the device token is unknown.

        Raises OSError if the service is unreachable.
        """
        try:
            if push["provider"] in FCM_PROVIDERS:
                return await self._send_fcm(push)
            return await self._send_apns(push)
        except httpx2.HTTPError as error:
            raise ConnectionError(type(error).__name__) from None

    async def _send_apns(self, push: dict[str, Any]) -> int:
        """Send a push through APNs and return the HTTP status.

        For a `cancel` event, nothing is sent and 200 is returned. The app stops ringing by itself
        when the call that an earlier push announced does not arrive.
        """
        app = _APNS_PN_PARAM_PATTERN.fullmatch(push["param"])
        if app is None:
            return UNKNOWN_DEVICE_TOKEN_STATUS
        team, topic = app[1] or self.apple_team_id, app[2]
        if not team or team != (self.apple_team_id or team):
            return _APNS_TEAM_ID_MISMATCH_STATUS
        is_voip = topic.endswith(".voip")
        if push["event"] == "cancel":
            return 200
        if is_voip and push["event"] != "call":
            return VOIP_TOKEN_NOT_ALLOWED_STATUS
        base_url = self.base_url_by_provider[push["provider"]]
        url = f"{base_url}/3/device/{quote(str(push['prid']), safe='')}"
        headers, body = _build_apns_refresh(push) if push["event"] == "refresh" else _build_apns_alert(push, is_voip)
        headers["apns-topic"] = topic
        if self.apple_team_id:
            return await _post_push(self.client, self.apns_auth_token, url, headers, body)
        # only Apple can tell whether this team matches the key
        async with _create_http2_client() as client:
            credentials = PushAuthToken(partial(self._create_apns_token, team))
            status = await _post_push(client, credentials, url, headers, body)
            if status == 200:
                self.apple_team_id, self.apns_auth_token = team, credentials
            return status

    async def _create_apns_token(self, team: str, now: int) -> str:
        """Return the APNs Authorization value: a JWT signed with the configured key."""
        claims = {"iss": team, "iat": now}
        return "bearer " + _sign_jwt(claims, self.apns_signing_key, "ES256", headers={"kid": self.apple_key_id})

    async def _send_fcm(self, push: dict[str, Any]) -> int:
        """Send a push through FCM as a data message and return the HTTP status."""
        message = {
            "token": push["prid"],
            "android": _select_fcm_delivery(push),
            "data": {"event": push["event"], **_call_details_for_push_payload(push)},
        }
        project = self.google_account["project_id"]
        url = f"{self.base_url_by_provider[push['provider']]}/v1/projects/{project}/messages:send"
        return await _post_push(self.client, self.fcm_auth_token, url, {}, {"message": message})

    async def _fetch_fcm_token(self, now: int) -> str:
        """Fetch an OAuth access token for the Google service account."""
        uri, email = self.google_account["token_uri"], self.google_account["client_email"]
        claims = {"iss": email, "scope": _FCM_OAUTH_SCOPE, "aud": uri, "iat": now, "exp": now + 3_600}
        assertion = _sign_jwt(claims, self.google_account["private_key"], "RS256")
        response = await self.client.post(uri, data={"grant_type": _JWT_BEARER_GRANT_TYPE, "assertion": assertion})
        response.raise_for_status()
        return f"Bearer {response.json()['access_token']}"


def _build_apns_alert(push: dict[str, Any], is_voip: bool) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the APNs headers and payload that announce a call or a message."""
    headers = {"apns-push-type": "voip" if is_voip else "alert", "apns-priority": "10", "apns-expiration": "0"}
    caller = push.get("name") or push.get("caller") or "Anonymous"
    text = {"loc-key": "IC_MSG" if push["event"] == "call" else "IM_MSG", "loc-args": [caller]}
    aps = {"call-id": push["call_id"], **text} if is_voip else {"alert": text, "sound": "default"}
    return headers, {"aps": aps, **_call_details_for_push_payload(push)}


def _build_apns_refresh(push: dict[str, Any]) -> tuple[dict[str, str], dict[str, Any]]:
    """Return the APNs headers and payload of a background push, which Apple accepts only with priority 5."""
    expiration = str(int(time.time()) + push["expires_in"])
    headers = {"apns-push-type": "background", "apns-priority": "5", "apns-expiration": expiration}
    return headers, {"aps": {"content-available": 1}}


def _select_fcm_delivery(push: dict[str, Any]) -> dict[str, str]:
    """Return the priority and the lifetime of an FCM message.

    Android downgrades an app whose high-priority messages show nothing, which would delay its calls. So a refresh
    has that priority only as the last resort.
    """
    if push["event"] != "refresh":
        return {"priority": "high", "ttl": "30s"}
    priority = "high" if push["expires_in"] <= _URGENT_REFRESH_S else "normal"
    return {"priority": priority, "ttl": f"{min(push['expires_in'], _MAX_FCM_TTL_S)}s"}


def _call_details_for_push_payload(push: dict[str, str]) -> dict[str, str]:
    """Return the call details for a push payload, under Linphone's field names."""
    details = {"call-id": push["call_id"], "from-uri": push.get("caller", "")}
    return {**details, "display-name": push.get("name", "")}


async def _post_push(
    client: httpx2.AsyncClient, auth_token: PushAuthToken, url: str, headers: dict[str, str], body: object
) -> int:
    """POST to a push service, retrying once on a broken connection or a rejected auth token."""
    token, content = await auth_token.get(), orjson.dumps(body)
    for attempt in (1, 2):
        headers["authorization"] = token
        try:
            response = await client.post(url, headers=headers, content=content)
        except (httpx2.NetworkError, httpx2.RemoteProtocolError):
            if attempt == 1:
                continue  # the service has just closed an idle connection
            raise
        if response.status_code != 401 and b'ProviderToken"' not in response.content:
            auth_token.renewal_backoff_s = 0.0
            break
        renewed = await auth_token.get(rejected_token=token)
        if renewed == token:
            break
        token = renewed
    return (
        UNKNOWN_DEVICE_TOKEN_STATUS
        if is_device_token_unknown(response.status_code, response.content)
        else response.status_code
    )
