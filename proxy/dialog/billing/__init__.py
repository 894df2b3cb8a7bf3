"""What is reported about a call: its CDR, its history event, and the evidence for its duration."""
