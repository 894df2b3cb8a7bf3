"""The template environment with its filters, and the pages that need no login."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from hashlib import blake2b
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode

import orjson
import phonenumbers
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup, escape

from proxy.features.auth.directory_records import is_public_number
from workers.control.event_text import format_duration
from workers.control.web.exchange import WebResponse
from workers.system.version import VERSION

HTML: Final = "text/html; charset=utf-8"
_DIRECTORY: Final = Path(__file__).parent
_CONTENT_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
# Control characters, and those that would reverse the text around a caller's name.
_MISLEADING: Final = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_LAST_SHOWN_S: Final = 253_000_000_000
_E164: Final = re.compile(r"\+[1-9][0-9]{6,14}")
_DIALLED: Final = re.compile(r"\+?[0-9]{7,}|\*[0-9*#+]+")
_PAST_TENSES: Final = {
    "add": "Added",
    "change": "Changed",
    "remove": "Removed",
    "import": "Imported",
    "erase": "Erased",
}
_NOUNS: Final = {"user": "customer", "alias": "number", "gateway": "carrier"}
_COMMAND_TEXTS: Final = {
    "audit_note": "Noted",
    "dlg_end_dlg": "Ended a call",
    "dr_gw_status": "Enabled or disabled carrier",
    "spending_reset": "Reset the spending",
    "ul_rm": "Ended the registrations",
}

STATIC_FILES: Final = {
    f"/static/{path.name}": WebResponse(
        HTTPStatus.OK, path.read_bytes(), _CONTENT_TYPES[path.suffix], (("Cache-Control", "max-age=86400"),)
    )
    for path in (_DIRECTORY / "static").iterdir()
    if path.suffix in _CONTENT_TYPES
}
_STATIC_VERSION: Final = blake2b(b"".join(x.body for _, x in sorted(STATIC_FILES.items())), digest_size=6).hexdigest()


def build_url(*segments: str, **query: object) -> str:
    """Return a path of the console. Empty parameters are left out."""
    path = "/" + "/".join(quote(segment, safe="@+") for segment in segments)
    parameters = urlencode({name: value for name, value in query.items() if value})
    return f"{path}?{parameters}" if parameters else path


def _build_account_url(account: str) -> str:
    return build_url("customers" if "@" in account else "tenants", account)


def _show_misleading_characters(value: Any) -> Any:
    if type(value) is not str:
        return value
    return _MISLEADING.sub(lambda match: match[0].encode("unicode_escape").decode(), value)


def _mark_code(text: str) -> Markup:
    """Return a message with its parts between backticks as code."""
    return Markup(re.sub(r"`([^`]+)`", r"<code>\1</code>", str(escape(_show_misleading_characters(text)))))


def _make_sentence(text: str) -> str:
    """Capitalize a message, unless it begins with a name such as a user's, and give it a full stop."""
    is_word = text.partition(" ")[0].removesuffix(":").isalpha()
    return (text[:1].upper() + text[1:] if is_word else text) + ("" if text.endswith((".", "\n")) else ".")


def _format_time(unix_time: float, has_seconds: bool = False) -> Markup:
    """Return a time in UTC, which console.js replaces by the browser's."""
    moment = datetime.fromtimestamp(min(max(unix_time, 0), _LAST_SHOWN_S), UTC)
    text = f"{moment:%Y-%m-%d %H:%M:%S} UTC" if has_seconds else f"{moment:%Y-%m-%d %H:%M} UTC"
    seconds = " data-seconds" if has_seconds else ""
    return Markup(f'<time datetime="{moment:%Y-%m-%dT%H:%M:%S}Z"{seconds}>{text}</time>')


def format_value(value: Any) -> str:
    """Return a setting's or a field's value in words."""
    if isinstance(value, bool):
        return "on" if value else "off"
    if value in (None, "", [], {}):
        return "none"
    if isinstance(value, list) and all(isinstance(each, str | int) for each in value):
        return ", ".join(map(str, value))
    return value if isinstance(value, str) else orjson.dumps(value).decode()


def _format_number(text: str) -> str:
    """Return a number in E.164 format with the spaces that are usual in its country, and other text unchanged."""
    try:
        return (
            phonenumbers.format_number(phonenumbers.parse(text), phonenumbers.PhoneNumberFormat.INTERNATIONAL)
            if _E164.fullmatch(text)
            else text
        )
    except phonenumbers.NumberParseException:
        return text


def _format_party(address: str) -> str:
    """Return the number or the name in `user@domain`."""
    return _format_number(address.rpartition("@")[0] or address)


def _format_address(address: str) -> str:
    """Return a phone number or a star code without its host, and any other `user@domain` unchanged."""
    return _format_party(address) if _DIALLED.fullmatch(address.rpartition("@")[0] or address) else address


def _describe_action(action: str) -> str:
    """Return an action of the change log, such as `add alias` or a command's name, in the past tense."""
    verb, _, noun = action.partition(" ")
    if verb in _PAST_TENSES:
        return f"{_PAST_TENSES[verb]} {_NOUNS.get(noun, noun)}"
    return _COMMAND_TEXTS.get(action, f"Ran {action}")


def _count(number: int, noun: str, plural: str = "") -> str:
    return f"{number:,} {noun if number == 1 else plural or noun + 's'}"


ENVIRONMENT: Final = Environment(
    loader=FileSystemLoader(_DIRECTORY / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    finalize=_show_misleading_characters,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,  # an upgrade replaces the files while this version still runs
)
ENVIRONMENT.globals |= {
    "url": build_url,
    "account_url": _build_account_url,
    "version": VERSION,
    "static_version": _STATIC_VERSION,
}
ENVIRONMENT.filters |= {
    "code": _mark_code,
    "sentence": _make_sentence,
    "time": _format_time,
    "duration": lambda seconds: format_duration(round(seconds)),
    "value": format_value,
    "number": _format_number,
    "address": _format_address,
    "party": _format_party,
    "action": _describe_action,
    "counted": _count,
    "thousands": "{:,}".format,
}
ENVIRONMENT.tests["public_number"] = is_public_number


def render_login_page(message: str, next_path: str, csrf_token: str) -> bytes:
    """Return the login form, with a message above it unless that is empty."""
    return ENVIRONMENT.get_template("login.html").render(message=message, next=next_path, csrf=csrf_token).encode()


def render_error_page(status: HTTPStatus, text: str) -> bytes:
    """Return a page that explains an error to a visitor who may not be logged in."""
    return ENVIRONMENT.get_template("rejection.html").render(status=status, text=text).encode()
