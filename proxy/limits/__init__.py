"""Size and rate limits, overload control, and statistics counters."""
