"""Entry point for `python -m sipherd`, which is equivalent to the `sipherd` command."""

from sipherd.cli import main

if __name__ == "__main__":
    main()
