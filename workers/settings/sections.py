"""The model of the whole configuration file, with one frozen model per section."""

import ipaddress
import os
from pathlib import Path
from typing import Annotated, Any, Final, Self, TypeVar

from pydantic import Field, GetCoreSchemaHandler, ValidationInfo, model_validator
from pydantic_core import CoreSchema, core_schema

from proxy.limits import bounds
from proxy.storage.modes import DIALOG_MODE_REALTIME, NO_DB
from proxy.storage.provisioned import DEFAULT_REPLICATED_TABLES
from workers.settings.cluster import ClusterMembershipSettings, ClusterSettings
from workers.settings.control import ControlSettings
from workers.settings.gateways import GatewayName, GatewaySetSettings
from workers.settings.limits import FloodSettings, OverloadSettings, RatelimitSettings, TransactionLimitSettings
from workers.settings.media import MediaSettings
from workers.settings.node import ListenSettings, LogSettings, MetricSettings, NodeSettings, WorkerSettings
from workers.settings.own_database import can_replicate_by_default, leaves_replication_open
from workers.settings.phones import AuthSettings, LocationSettings, NatSettings, RegistrarSettings
from workers.settings.push import PushSettings
from workers.settings.replicated_data import REPLICATED_DATA_KINDS
from workers.settings.routing import HttpLookupSettings, ResolverSettings, RoutingSettings, TaskSettings
from workers.settings.script_tables import TableName, TableSettings
from workers.settings.service import (
    SERVICE_CARRIERS,
    SERVICE_POLICY,
    SERVICE_PROFILES,
    SERVICE_RECORDS_PER_AOR,
    SERVICE_TABLE,
    SERVICE_TABLE_SECONDS,
    ServiceSettings,
)
from workers.settings.stir import StirSettings
from workers.settings.storage import DialogSettings, StorageSettings
from workers.settings.streams import StreamSettings, TlsSettings
from workers.settings.tracing import TraceSettings
from workers.settings.value_types import SettingsSection
from workers.settings.webhook import WebhookSettings
from workers.tables.runtime_dir import find_durable_path, is_in_state_directory

AnySection = TypeVar("AnySection", bound=SettingsSection)
_CDR_FILE_NAME: Final = "cdr.jsonl"
_DATABASE_FILE_NAME: Final = "sipherd.db"
_CALL_EVENTS: Final = frozenset(("call_started", "call_ended"))


class _LazyValidation:
    """A pydantic annotation that postpones building a section's schema, which is slow, until a
    configuration file actually contains that section.
    """

    def __get_pydantic_core_schema__(self, section: type[SettingsSection], handler: GetCoreSchemaHandler) -> CoreSchema:
        def validate(value: Any, info: ValidationInfo) -> SettingsSection:
            return section.model_validate(value, context=info.context)

        return core_schema.with_info_plain_validator_function(validate)


LazilyValidatedSection = Annotated[AnySection, _LazyValidation()]


def _default_section(section: type[AnySection]) -> Any:
    """Declare an optional section of `Config` as a pydantic field.

    If the file omits the section, all its settings get their default values, which are not
    validated.
    """
    return Field(default_factory=section.model_construct)


class Config(SettingsSection):
    """The complete configuration. `path` is the file that it was read from."""

    node: LazilyValidatedSection[NodeSettings] = _default_section(NodeSettings)
    listen: LazilyValidatedSection[ListenSettings] = _default_section(ListenSettings)
    workers: LazilyValidatedSection[WorkerSettings] = _default_section(WorkerSettings)
    location: LazilyValidatedSection[LocationSettings] = _default_section(LocationSettings)
    registrar: LazilyValidatedSection[RegistrarSettings] = _default_section(RegistrarSettings)
    nat: LazilyValidatedSection[NatSettings] = _default_section(NatSettings)
    push: LazilyValidatedSection[PushSettings] = _default_section(PushSettings)
    auth: LazilyValidatedSection[AuthSettings] = _default_section(AuthSettings)
    service: LazilyValidatedSection[ServiceSettings] = _default_section(ServiceSettings)
    routing: LazilyValidatedSection[RoutingSettings] = _default_section(RoutingSettings)
    resolver: LazilyValidatedSection[ResolverSettings] = _default_section(ResolverSettings)
    lookups: LazilyValidatedSection[HttpLookupSettings] = _default_section(HttpLookupSettings)
    tasks: LazilyValidatedSection[TaskSettings] = _default_section(TaskSettings)
    limits: LazilyValidatedSection[TransactionLimitSettings] = _default_section(TransactionLimitSettings)
    ratelimit: LazilyValidatedSection[RatelimitSettings] = _default_section(RatelimitSettings)
    flood: LazilyValidatedSection[FloodSettings] = _default_section(FloodSettings)
    overload: LazilyValidatedSection[OverloadSettings] = _default_section(OverloadSettings)
    storage: LazilyValidatedSection[StorageSettings] = _default_section(StorageSettings)
    dialog: LazilyValidatedSection[DialogSettings] = _default_section(DialogSettings)
    gateways: dict[GatewayName, LazilyValidatedSection[GatewaySetSettings]] = Field(default_factory=dict)
    tables: Annotated[
        dict[TableName, LazilyValidatedSection[TableSettings]], Field(max_length=bounds.MAX_SCRIPT_TABLES)
    ] = Field(default_factory=dict)
    media: LazilyValidatedSection[MediaSettings] = _default_section(MediaSettings)
    cluster: LazilyValidatedSection[ClusterSettings] = _default_section(ClusterSettings)
    streams: LazilyValidatedSection[StreamSettings] = _default_section(StreamSettings)
    tls: LazilyValidatedSection[TlsSettings] = _default_section(TlsSettings)
    log: LazilyValidatedSection[LogSettings] = _default_section(LogSettings)
    metrics: LazilyValidatedSection[MetricSettings] = _default_section(MetricSettings)
    control: LazilyValidatedSection[ControlSettings] = _default_section(ControlSettings)
    trace: LazilyValidatedSection[TraceSettings] = _default_section(TraceSettings)
    webhook: LazilyValidatedSection[WebhookSettings] = _default_section(WebhookSettings)
    stir: LazilyValidatedSection[StirSettings] = _default_section(StirSettings)
    path: Path = Field(default=Path("sipherd.toml"), exclude=True)

    @model_validator(mode="after")
    def _remove_own_cluster_entries(self) -> Self:
        vars(self)["cluster"] = self.cluster.for_node(self.node.id)  # the model is frozen
        return self

    def _apply_default(self, section_name: str, name: str, value: object) -> None:
        """Give a setting a default that depends on other sections. It stays out of `model_fields_set`."""
        section = getattr(self, section_name).model_copy()
        vars(section)[name] = value  # the models are frozen, and a validator must return the same instance
        vars(self)[section_name] = section

    @model_validator(mode="after")
    def _apply_service(self) -> Self:
        return self.add_what_the_service_needs()

    def add_what_the_service_needs(self) -> Self:
        """Give the other sections the defaults that `[service]` implies."""
        if not self.service.country:
            return self
        if "script" not in self.routing.model_fields_set:
            self._apply_default("routing", "script", SERVICE_POLICY)
        if "enabled" not in self.auth.model_fields_set:
            self._apply_default("auth", "enabled", True)
        self._apply_default("dialog", "profiles", tuple(dict.fromkeys((*self.dialog.profiles, *SERVICE_PROFILES))))
        if SERVICE_CARRIERS not in self.gateways:  # the API may add its members
            vars(self)["gateways"] = self.gateways | {SERVICE_CARRIERS: GatewaySetSettings()}
        table = self.tables.get(SERVICE_TABLE, TableSettings())
        capacity = table.compute_capacity(self.location.capacity, SERVICE_RECORDS_PER_AOR)
        defaults = {"seconds": table.seconds or SERVICE_TABLE_SECONDS, "capacity": capacity}
        vars(self)["tables"] = self.tables | {SERVICE_TABLE: table.model_copy(update=defaults)}
        return self

    @model_validator(mode="after")
    def _derive_dialog_defaults(self) -> Self:
        """Track dialogs wherever something needs them, and write CDRs wherever calls can cost money.

        Without its record, nothing keeps a party from sending a gateway a REFER or an INVITE for another number.
        """
        written = self.dialog.model_fields_set
        if "enabled" not in written:
            has_relays = self.media.rtpengine or self.media.table
            has_call_events = self.webhook.url and _CALL_EVENTS.intersection(self.webhook.events)
            is_needed = self.gateways or self.auth.enabled or has_relays or has_call_events or written - {"sharing_tag"}
            self._apply_default("dialog", "enabled", bool(is_needed))
        if self.dialog.enabled and "cdr_file" not in written and (self.gateways or self.dialog.cdr_tables):
            directory = self.node.runtime_dir
            self._apply_default("dialog", "cdr_file", find_durable_path(directory, directory / _CDR_FILE_NAME))
        return self

    @model_validator(mode="after")
    def _put_default_database_in_state_directory(self) -> Self:
        """Use the service's state directory, because it cannot write to /etc. An existing database stays in use."""
        directory = self.node.runtime_dir
        path = find_durable_path(directory, directory / _DATABASE_FILE_NAME)
        is_unused = not os.path.exists(self.storage.urls[0].removeprefix("sqlite:///"))
        if "urls" not in self.storage.model_fields_set and is_in_state_directory(path) and is_unused:
            self._apply_default("storage", "urls", (f"sqlite:///{path}",))
        return self

    @model_validator(mode="after")
    def _replicate_own_database(self) -> Self:
        if leaves_replication_open(self) and can_replicate_by_default(self):
            vars(self)["cluster"] = self.cluster.model_copy(update={"provisioned": DEFAULT_REPLICATED_TABLES})
        return self

    @model_validator(mode="after")
    def _inherit_sharing_tag(self) -> Self:
        """Give `[dialog]` and `[location]` the sharing tag that one of them sets, or else the cluster's only tag.

        Calls and registrations use the same virtual IP, so they must fail over together. An anycast
        cluster has no such address, so nothing is copied: without a tag, the nodes share the work.
        """
        tag = self.dialog.sharing_tag or self.location.sharing_tag
        tags = self.cluster.sharing_tag_names
        is_open = not tag and "sharing_tag" not in self.dialog.model_fields_set
        if is_open and len(tags) == 1 and not self.cluster.homes:  # with homes, a tag's backup serves calls too
            tag = tags[0]
        if tag in tags and not self.cluster.anycast:
            for name, section in (("dialog", self.dialog), ("location", self.location)):
                if not section.sharing_tag:
                    self._apply_default(name, "sharing_tag", tag)
        return self

    @property
    def max_registration_seconds(self) -> int:
        """The maximum lifetime of a registered contact, in seconds."""
        push_max_expires = self.push.max_expires if self.push.supported_providers else 0
        return max(self.registrar.max_expires, push_max_expires)

    @property
    def needs_lookup_process(self) -> bool:
        """True if the lookup process is needed, for HTTP requests or STIR/SHAKEN certificates."""
        return self.uses_http_client or self.stir.authorities is not None

    @property
    def uses_http_client(self) -> bool:
        """True if HTTP lookups, push notifications or the webhook are enabled."""
        return self.lookups.enabled or bool(self.push.supported_providers or self.webhook.url)

    @property
    def needs_storage_process(self) -> bool:
        """True if a storage process is needed: a database is configured or a feature uses one."""
        return self.needs_database_without_api or bool(self.control.api_tokens)

    @property
    def needs_database_without_api(self) -> bool:
        """True if a database is configured, or a feature other than the REST API uses one."""
        has_urls = "urls" in self.storage.model_fields_set
        needs_database = self.auth.enabled or self.dialog.uses_database or self.cluster.uses_database
        return has_urls or needs_database or self.storage.mode != NO_DB

    @property
    def keeps_cdr_copies(self) -> bool:
        """True if this node keeps copies of the CDRs for queries, and exchanges them with any peers."""
        return self.dialog.writes_cdr_file and self.dialog.cdr_copies

    def replicated_data_kinds(self, cluster_settings: ClusterMembershipSettings) -> frozenset[str]:
        """Return the kinds of data that one cluster replicates, such as "location" and "dialogs".

        `cluster_settings` is this node's configuration for that cluster. If it has no `contents`
        setting, the default depends on which features are enabled.
        """
        if cluster_settings.contents is not None:
            return frozenset(cluster_settings.contents)
        return frozenset(kind.name for kind in REPLICATED_DATA_KINDS if kind.is_replicated_by_default(self))

    @property
    def do_peers_receive_calls(self) -> bool:
        """True if the messages of this node's calls reach a peer while it is down: by anycast or a virtual IP."""
        return self.cluster.anycast or self.dialog.sharing_tag in self.cluster.virtual_ips

    @property
    def has_own_home(self) -> bool:
        """True if `[cluster] homes` gives this node a SIP address that it shares with no peer."""
        homes = [tuple(nodes) for cluster in self.cluster.clusters for nodes in cluster.homes.values()]
        return (self.node.id,) in homes and not self.do_peers_receive_calls

    @property
    def resets_lost_connections(self) -> bool:
        """True if this node resets the TCP connections of a failed peer when it takes over a sharing tag."""
        listen = self.listen
        return bool(self.cluster.sharing_tag_names and (listen.tcp or listen.tls or listen.ws or listen.wss))

    @property
    def may_have_cold_standby(self) -> bool:
        """True if another machine could continue this node's calls from the database alone."""
        is_current = self.dialog.is_stored_in_database and self.dialog.db_mode == DIALOG_MODE_REALTIME
        can_move = not all(ipaddress.ip_address(endpoint.host).is_loopback for endpoint in self.listen.udp)
        return is_current and can_move and not self.is_data_kind_replicated("dialogs")

    def is_data_kind_replicated(self, data_kind: str) -> bool:
        """Return True if any of this node's clusters replicates the kind of data named `data_kind`,
        such as "location".
        """
        return any(data_kind in self.replicated_data_kinds(cluster) for cluster in self.cluster.clusters)
