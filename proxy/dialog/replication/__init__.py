"""Dialogs in a cluster: merging the nodes' copies, and messages that arrive before their record."""
