"""The model of the whole configuration file, with one frozen model per section."""

from pathlib import Path
from typing import Annotated, Any, TypeVar

from pydantic import Field, GetCoreSchemaHandler, ValidationInfo
from pydantic_core import CoreSchema, core_schema

from proxy.limits import bounds
from proxy.storage.modes import NO_DB
from workers.settings.cluster import ClusterSettings, MemberSettings
from workers.settings.contents import CONTENTS
from workers.settings.control import ControlSettings
from workers.settings.gateways import GatewayName, GatewaySetSettings
from workers.settings.limits import (
    FloodSettings,
    LimitSettings,
    OverloadSettings,
    RatelimitSettings,
)
from workers.settings.media import MediaSettings
from workers.settings.node import (
    ListenSettings,
    LogSettings,
    MetricSettings,
    NodeSettings,
    WorkerSettings,
)
from workers.settings.phones import AuthSettings, LocationSettings, NatSettings, RegistrarSettings
from workers.settings.push import PushSettings
from workers.settings.routing import LookupSettings, ResolverSettings, RoutingSettings
from workers.settings.script_tables import TableName, TableSettings
from workers.settings.storage import DialogSettings, StorageSettings
from workers.settings.streams import StreamSettings, TlsSettings
from workers.settings.tracing import TraceSettings
from workers.settings.value_types import Section
from workers.settings.webhook import WebhookSettings

AnySection = TypeVar("AnySection", bound=Section)


class _Alone:
    """Validates a section separately, so its slow schema is built only if the file uses it."""

    def __get_pydantic_core_schema__(
        self, section: type[Section], handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        def checked(value: Any, info: ValidationInfo) -> Section:
            return section.model_validate(value, context=info.context)

        return core_schema.with_info_plain_validator_function(checked)


Alone = Annotated[AnySection, _Alone()]


def usual(section: type[AnySection]) -> Any:
    """Return a field whose default is the section's defaults, created without validation."""
    return Field(default_factory=section.model_construct)


class Config(Section):
    """The complete configuration. `path` is the file that it was read from."""

    node: Alone[NodeSettings] = usual(NodeSettings)
    listen: Alone[ListenSettings] = usual(ListenSettings)
    workers: Alone[WorkerSettings] = usual(WorkerSettings)
    location: Alone[LocationSettings] = usual(LocationSettings)
    registrar: Alone[RegistrarSettings] = usual(RegistrarSettings)
    nat: Alone[NatSettings] = usual(NatSettings)
    push: Alone[PushSettings] = usual(PushSettings)
    auth: Alone[AuthSettings] = usual(AuthSettings)
    routing: Alone[RoutingSettings] = usual(RoutingSettings)
    resolver: Alone[ResolverSettings] = usual(ResolverSettings)
    lookups: Alone[LookupSettings] = usual(LookupSettings)
    limits: Alone[LimitSettings] = usual(LimitSettings)
    ratelimit: Alone[RatelimitSettings] = usual(RatelimitSettings)
    flood: Alone[FloodSettings] = usual(FloodSettings)
    overload: Alone[OverloadSettings] = usual(OverloadSettings)
    storage: Alone[StorageSettings] = usual(StorageSettings)
    dialog: Alone[DialogSettings] = usual(DialogSettings)
    gateways: dict[GatewayName, Alone[GatewaySetSettings]] = Field(default_factory=dict)
    tables: Annotated[
        dict[TableName, Alone[TableSettings]], Field(max_length=bounds.SCRIPT_TABLES)
    ] = Field(default_factory=dict)
    media: Alone[MediaSettings] = usual(MediaSettings)
    cluster: Alone[ClusterSettings] = usual(ClusterSettings)
    streams: Alone[StreamSettings] = usual(StreamSettings)
    tls: Alone[TlsSettings] = usual(TlsSettings)
    log: Alone[LogSettings] = usual(LogSettings)
    metrics: Alone[MetricSettings] = usual(MetricSettings)
    control: Alone[ControlSettings] = usual(ControlSettings)
    trace: Alone[TraceSettings] = usual(TraceSettings)
    webhook: Alone[WebhookSettings] = usual(WebhookSettings)
    path: Path = Field(default=Path("sipherd.toml"), exclude=True)

    @property
    def tells_domains_apart(self) -> bool:
        """True if equal usernames in different domains are different users.

        They are when authentication is enabled, unless `[auth] use_domain` is false. Without
        authentication they are the same user, unless `use_domain` is explicitly set to true.
        """
        return self.auth.use_domain and (
            self.auth.enabled or "use_domain" in self.auth.model_fields_set
        )

    @property
    def longest_registration(self) -> int:
        """The maximum lifetime of a registered contact, in seconds."""
        longest = self.push.max_expires if self.push.reached else 0
        return max(self.registrar.max_expires, longest)

    @property
    def uses_lookups(self) -> bool:
        """True if the lookup process is needed, for HTTP lookups, push or the webhook."""
        return self.lookups.enabled or bool(self.push.reached or self.webhook.url)

    @property
    def uses_storage(self) -> bool:
        """True if a storage process is needed: a database is configured or a feature uses one."""
        named = "urls" in self.storage.model_fields_set
        asked = self.auth.enabled or self.dialog.uses_database or self.cluster.uses_database
        return named or asked or self.storage.mode != NO_DB

    def contents_of(self, member: MemberSettings) -> frozenset[str]:
        """Return what a cluster replicates: its `contents`, or else every enabled feature."""
        if member.contents is not None:
            return frozenset(member.contents)
        return frozenset(each.name for each in CONTENTS if each.exists(self))

    def replicates(self, content: str) -> bool:
        """Return True if any of this node's clusters replicates the given content."""
        return any(content in self.contents_of(each) for each in self.cluster.clusters)

    @property
    def folder(self) -> Path:
        """The directory against which relative paths in the configuration are resolved."""
        return self.path.parent
