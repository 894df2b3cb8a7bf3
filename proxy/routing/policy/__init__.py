"""Released import paths of `Request` and `Reply`."""
