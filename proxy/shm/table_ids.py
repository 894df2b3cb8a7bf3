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

READER_STORAGE: Final = 0
READER_CLUSTER: Final = 1
READER_NOTIFIER: Final = 2
