"""The notifier process, which generates BLF and presence notifications."""
