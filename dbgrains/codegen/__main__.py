"""Entry point of `python -m dbgrains.codegen`."""

import sys

from dbgrains.codegen.command import main

if __name__ == "__main__":
    sys.exit(main())
