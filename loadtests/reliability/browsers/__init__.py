"""The acceptance run with real browsers and softphones."""
