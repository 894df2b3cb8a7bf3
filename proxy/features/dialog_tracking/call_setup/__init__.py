"""Tracking of an initial INVITE: creating its dialog record, and following its branches and responses."""
