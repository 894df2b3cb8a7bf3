"""The resources of the provisioning API. URL routing and the OpenAPI document use this table."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Final

from pydantic import BaseModel, Field, TypeAdapter, create_model

from workers.provisioning import models
from workers.provisioning.models import MAX_RECORDS_PER_BATCH_REQUEST, RequestBody
from workers.provisioning.store import ProvisioningRecordStore
from workers.provisioning.table_stores import AddressStore, DomainStore, GatewayStore, RouteStore
from workers.provisioning.tenant_store import TenantStore
from workers.provisioning.user_stores import AliasStore, UserStore


class PathParameter:
    """A variable segment in the URL path of a provisioning API record, with its type, description
    and example for the OpenAPI document.
    """

    def __init__(self, name: str, annotation: Any, description: str, example: str) -> None:
        self.name = name
        self.type_adapter: TypeAdapter[str] = TypeAdapter(annotation)
        self.description = description
        self.example = example


@dataclass(frozen=True)
class ApiResource:
    """One kind of record in the provisioning API, such as users or gateways: its URL, request body
    model and database access class. A record's id is its URL path parameters, joined by slashes.
    """

    name: str  # the first segment of the URL
    singular_name: str
    store_class: type[ProvisioningRecordStore[Any]]
    body_model: type[RequestBody]
    id_type: Any
    path_parameters: tuple[PathParameter, ...]
    # the description of each query parameter that filters the list
    filters: dict[str, str] = field(default_factory=dict)

    @cached_property
    def record_model(self) -> type[RequestBody]:
        """The pydantic model of one record: the fields of its request body plus its `id`."""
        name, base = f"{self.body_model.__name__}Record", self.body_model
        return create_model(name, __base__=base, __doc__=base.__doc__, id=(self.id_type, ...))

    @cached_property
    def patch_request_model(self) -> type[BaseModel]:
        """The pydantic model of a PATCH request body, which has a `put` list of records to write
        and a `delete` list of ids.
        """
        optional_list: Any = Field(default_factory=list, max_length=MAX_RECORDS_PER_BATCH_REQUEST)
        record, id_type = self.record_model, self.id_type
        return create_model(
            f"{self.body_model.__name__}Batch",
            __base__=RequestBody,
            __doc__=f"Up to {MAX_RECORDS_PER_BATCH_REQUEST:,} changes in total, with distinct ids.",
            put=(list[record], optional_list),  # type: ignore[valid-type]
            delete=(list[id_type], optional_list),  # type: ignore[valid-type]
        )


_API_RESOURCE_DEFINITIONS: Final = (
    ApiResource(
        "tenants",
        "tenant",
        TenantStore,
        models.Tenant,
        models.DomainId,
        (PathParameter("domain", models.DomainId, "The tenant's domain", "acme.example"),),
        {"tenant": "List only the tenant with this domain."},
    ),
    ApiResource(
        "users",
        "user",
        UserStore,
        models.User,
        models.StoredUserId,
        (PathParameter("user", models.StoredUserId, "USER@DOMAIN", "alice@example.com"),),
        {"tenant": "List only the users of this domain."},
    ),
    ApiResource(
        "aliases",
        "alias",
        AliasStore,
        models.Alias,
        models.StoredUserId,
        (PathParameter("alias", models.StoredUserId, "NUMBER@DOMAIN", "+12125550100@example.com"),),
        {
            "user": "List only the aliases of this user, as USER@DOMAIN.",
            "tenant": "List only those of this domain's users.",
        },
    ),
    ApiResource(
        "domains",
        "domain",
        DomainStore,
        models.Domain,
        models.DomainId,
        (PathParameter("name", models.DomainId, "The domain name", "example.net"),),
    ),
    ApiResource(
        "addresses",
        "address_group",
        AddressStore,
        models.AddressGroup,
        models.AddressGroupId,
        (PathParameter("group", models.AddressGroupId, "The group number, 0 to 65535", "1"),),
    ),
    ApiResource(
        "gateways",
        "gateway",
        GatewayStore,
        models.Gateway,
        models.GatewayId,
        (PathParameter("name", models.GatewayId, "The gateway's name", "north"),),
    ),
    ApiResource(
        "routes",
        "route",
        RouteStore,
        models.Route,
        models.RouteId,
        (
            PathParameter("group", models.RouteGroup, "The routing group", "0"),
            PathParameter("prefix", models.RoutePrefix, "The prefix; `-` for all numbers", "1212"),
        ),
    ),
)
API_RESOURCES_BY_NAME: Final = {resource.name: resource for resource in _API_RESOURCE_DEFINITIONS}
