"""Re-exports `User`, so that policies written for earlier releases can still import it from here."""
