"""Entry point of `python -m dbgrains`, which is equivalent to the `dbgrains` command."""

from __future__ import annotations

from dbgrains.cli import main

if __name__ == "__main__":
    main()
