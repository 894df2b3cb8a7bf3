"""The stored form of a dialog: the binary record, its fields, and its row in a database."""
