"""The set-ups that providers run, for the speed comparison and for instruction counts."""
