"""Entry point for `python -m workers`, which is equivalent to the `sipherd` command."""

from workers.cli import main

if __name__ == "__main__":
    main()
