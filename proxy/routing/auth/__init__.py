"""Released import path of `User`."""
