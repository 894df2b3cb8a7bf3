"""Re-exports `Request` and `Reply`, so that policies written for earlier releases can still import them from here."""
