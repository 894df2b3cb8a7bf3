"""The timekeeper process: expires registrations and dialogs, and writes CDRs."""
