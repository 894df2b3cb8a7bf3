"""Tracking of in-dialog requests: checking their senders, routing them, shifting CSeq numbers, and BYE."""
