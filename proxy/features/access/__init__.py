"""Access control: for whom a request acts, whose phone or call it touches, and whether that is permitted."""
