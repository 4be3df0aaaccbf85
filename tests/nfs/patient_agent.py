"""The `perdure` command, with longer limits for the fork server. In a guest, one fork with torch takes seconds."""

import sys

from perdure.cli.main import main
from perdure.worker_runtime.agent.processes import fork_server

if __name__ == "__main__":
    for limit in ("READY_S", "BLOCKED_S", "REPLY_S"):
        setattr(fork_server, limit, 100 * getattr(fork_server, limit))
    sys.exit(main())
