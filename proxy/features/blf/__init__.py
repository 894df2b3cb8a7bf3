"""BLF and presence: SUBSCRIBE and NOTIFY for the dialog and presence event packages."""
