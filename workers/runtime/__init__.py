"""Building blocks that several processes share: logs, mailboxes, revisions, gateway state."""
