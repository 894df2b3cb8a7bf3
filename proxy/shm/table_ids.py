"""IDs of the tables and readers in the change ring. An ID is never reused."""

from typing import Final

LOCATION: Final = 1
DIALOGS: Final = 2
DESTINATIONS: Final = 3
SUBSCRIPTIONS: Final = 4
WAKING: Final = 5
SCRIPTS: Final = 6

READER_STORAGE: Final = 0
READER_CLUSTER: Final = 1
READER_NOTIFIER: Final = 2
