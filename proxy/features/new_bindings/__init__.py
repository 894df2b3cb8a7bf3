"""Makes a new binding known to the other active nodes before its phone gets the 200."""
