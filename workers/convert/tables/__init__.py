"""What the converter knows about each function and setting of the old servers."""
