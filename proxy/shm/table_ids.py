"""Numeric IDs of the shared tables, and of the processes that read their change log. An ID is never reused."""

from typing import Final

LOCATION_TABLE_ID: Final = 1
DIALOGS_TABLE_ID: Final = 2
GATEWAY_STATES_TABLE_ID: Final = 3
SUBSCRIPTIONS_TABLE_ID: Final = 4
STORED_REQUESTS_TABLE_ID: Final = 5
SCRIPT_TABLES_TABLE_ID: Final = 6

CHANGE_LOG_READER_ID_FOR_STORAGE: Final = 0
CHANGE_LOG_READER_ID_FOR_CLUSTER: Final = 1
CHANGE_LOG_READER_ID_FOR_NOTIFIER: Final = 2
