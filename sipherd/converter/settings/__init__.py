"""Translates core settings and module parameters into sipherd.toml."""
