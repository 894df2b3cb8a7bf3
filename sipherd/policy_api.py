"""The names that `import sipherd` offers to a policy."""

from proxy.api.public.callee_state import CalleeState
from proxy.api.public.decorators import (
    every,
    on_branch,
    on_event,
    on_every_request,
    on_in_dialog,
    on_reply,
    on_request,
    on_start,
    password_source,
    task,
    user_settings,
)
from proxy.api.public.headers import Headers
from proxy.api.public.message_snapshot import Snapshot
from proxy.api.public.name_addr import NameAddr
from proxy.api.public.rate import Rate
from proxy.api.public.records import Dialog, Event, Party, SqlResult, Table, Translation
from proxy.api.public.reply import RelayResult, Reply, Response
from proxy.api.public.request import Request
from proxy.api.public.saved_changes import SavedChanges
from proxy.api.public.sdp import Sdp
from proxy.api.public.server import Server
from proxy.api.public.tenant import Tenant
from proxy.api.public.values import Address, Branch, Gateway, Target, Uri, User
from proxy.dialog.validation import Validity
from proxy.errors import TableError
from proxy.features.auth.address_groups import AddressRow
from proxy.features.lookups.http_lookup import HttpResult
from proxy.features.lookups.sql_query import SqlChange
from proxy.features.spending.budget import Budget
from proxy.features.stir_shaken.verdict import Verdict
from proxy.features.tasks.task import Task, TaskError
from proxy.gateways.routes import Routes
from proxy.numbers.home import Home
from proxy.numbers.number import Number, NumberClass
from proxy.numbers.parsing import parse_number
from proxy.numbers.written import normalize_number
from proxy.sip.sdp import MediaStream
from workers.policy.service_access import ServiceSettingError, service_settings
from workers.runtime.task_resources import resource
from workers.settings.service import ServiceSettings

__all__ = [
    "Address",
    "AddressRow",
    "Branch",
    "Budget",
    "CalleeState",
    "Dialog",
    "Event",
    "Gateway",
    "Headers",
    "Home",
    "HttpResult",
    "MediaStream",
    "NameAddr",
    "Number",
    "NumberClass",
    "Party",
    "Rate",
    "RelayResult",
    "Reply",
    "Request",
    "Response",
    "Routes",
    "SavedChanges",
    "Sdp",
    "Server",
    "ServiceSettingError",
    "ServiceSettings",
    "Snapshot",
    "SqlChange",
    "SqlResult",
    "Table",
    "TableError",
    "Target",
    "Task",
    "TaskError",
    "Tenant",
    "Translation",
    "Uri",
    "User",
    "Validity",
    "Verdict",
    "every",
    "normalize_number",
    "on_branch",
    "on_event",
    "on_every_request",
    "on_in_dialog",
    "on_reply",
    "on_request",
    "on_start",
    "parse_number",
    "password_source",
    "resource",
    "service_settings",
    "task",
    "user_settings",
]
