"""`python -m perdure` runs the `perdure` command."""

import sys

from perdure.bin.main import main

if __name__ == "__main__":
    sys.exit(main())
