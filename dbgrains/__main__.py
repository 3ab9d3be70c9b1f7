"""Entry point of `python -m dbgrains`, which is equivalent to the `dbgrains` command."""

from dbgrains.cli import main

if __name__ == "__main__":
    main()
