"""Management commands for the STIR/SHAKEN certificate cache, on their way to the `lookups` process and back.

A command has no inbox, and the list can be larger than a message. So it creates a file for the response.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import orjson

from proxy.features.lookups.http_lookup import HttpLookupRequest
from proxy.features.stir_shaken.certificates import CERTIFICATE_LOOKUP_URL_PREFIX, CertificateResult

CACHE_COMMAND_URL: Final = CERTIFICATE_LOOKUP_URL_PREFIX + "cache command"


class CacheCommand(NamedTuple):
    """A request to list, and optionally clear, the cached result for `url`; for all URLs if that is empty."""

    url: str
    clears: bool
    response_path: str

    def encode(self) -> bytes:
        """Encode the command for the mailbox of the `lookups` process."""
        return HttpLookupRequest(0, 0, 0, CACHE_COMMAND_URL, body=orjson.dumps(tuple(self))).encode()

    @classmethod
    def from_query(cls, query: HttpLookupRequest) -> CacheCommand:
        """Return the command in a query whose URL is `CACHE_COMMAND_URL`."""
        return cls(*orjson.loads(query.body or b""))

    def respond(self, results: dict[str, CertificateResult]) -> None:
        """Write the response, unless the command has timed out and removed its file."""
        with suppress(OSError), Path(self.response_path).open("r+b") as file:
            file.write(orjson.dumps(results, default=tuple, option=orjson.OPT_APPEND_NEWLINE))

    def read_response(self) -> dict[str, CertificateResult] | None:
        """Return the results by URL, or None while the response is incomplete."""
        data = Path(self.response_path).read_bytes()
        if not data.endswith(b"\n"):
            return None
        return {url: CertificateResult(*fields) for url, fields in orjson.loads(data).items()}
