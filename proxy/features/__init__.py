"""Optional behaviour, one package per feature, attached through proxy/core/hooks.py."""
