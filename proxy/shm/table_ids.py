"""Numeric IDs of the shared tables, and of the processes that read their change log. An ID is never
reused.
"""

from typing import Final

LOCATION: Final = 1
DIALOGS: Final = 2
GATEWAY_STATES: Final = 3
SUBSCRIPTIONS: Final = 4
STORED_REQUESTS: Final = 5
SCRIPT_TABLES: Final = 6

STORAGE_CHANGE_READER_ID: Final = 0
CLUSTER_CHANGE_READER_ID: Final = 1
NOTIFIER_CHANGE_READER_ID: Final = 2
