"""`python -m perdure` runs the `perdure` command."""

import sys

from perdure.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
