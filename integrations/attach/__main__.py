"""`python -m perdure.integrations.attach FRAMEWORK SCRIPT ...` runs an unedited script under that adapter."""

import sys

from ...protocol.frameworks import FRAMEWORKS, RUNNER
from .runner import USAGE, run

if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in FRAMEWORKS:
        print(f"usage: python -m {RUNNER} ({' | '.join(FRAMEWORKS)}) {USAGE}", file=sys.stderr)
        raise SystemExit(2)
    run(sys.argv[1], sys.argv[2:], f"{RUNNER} {sys.argv[1]}")
