"""The command line with which this process has started, for a job whose own command is a shell script."""

import hashlib
import sys


class CommandLine:
    """What this process knows about its command line."""

    digest = ""

    @classmethod
    def note(cls) -> None:
        """Call this as early as possible, because a script may turn its YAML file into `sys.argv`."""
        cls.digest = cls.digest or hashlib.sha256(repr(sys.argv[1:]).encode()).hexdigest()[:16]
