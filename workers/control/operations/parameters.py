"""The parameters that several operations have. The REST API validates and documents them by these types."""

from __future__ import annotations

from typing import Annotated, Final

from pydantic import Field

from workers.provisioning.models import DomainId, GatewayId, StoredUserId

DEFAULT_PAGE_SIZE: Final = 100
MAX_PAGE_SIZE: Final = 1_000
MAX_CURSOR_CHARS: Final = 256
MAX_SEARCH_CHARS: Final = 256
_PRINTABLE: Final = r"^[^\x00-\x1f\x7f]*$"

Cursor = Annotated[
    str,
    Field(
        max_length=MAX_CURSOR_CHARS, pattern=r"^[^\x00]*$", description="The value of `next` from the previous page."
    ),
]
PageSize = Annotated[int, Field(ge=1, le=MAX_PAGE_SIZE, description="The maximum number of records.")]
User = Annotated[StoredUserId, Field(description="USER@DOMAIN", examples=["alice@example.com"])]
Domain = Annotated[DomainId, Field(description="The tenant's domain", examples=["acme.example"])]
CarrierName = Annotated[GatewayId, Field(description="The gateway's name", examples=["north"])]
Account = Annotated[
    str,
    Field(
        max_length=129,
        pattern=_PRINTABLE,
        description="A user as USER@DOMAIN, or a tenant's domain.",
        examples=["alice@example.com"],
    ),
]
CallId = Annotated[
    str,
    Field(min_length=1, max_length=1_024, pattern=_PRINTABLE, description="The Call-ID.", examples=["a84b4c76e66710"]),
]
SearchText = Annotated[
    str, Field(max_length=MAX_SEARCH_CHARS, pattern=r"^[^\x00]*$", description="What to search for.")
]
