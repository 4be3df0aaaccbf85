"""Fork servers replace each other while an unmodified script imports more modules."""

import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from perdure.protocol.messages.agent_rank import Importing
from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes import forks

SLOT = Slot("n0/0")
WAITS = "import os, time\nwhile not os.path.exists(__file__ + '.go'): time.sleep(0.01)"


def test_the_newest_ready_server_is_used(
    run: Callable[..., Any],
    until: Callable[..., Awaitable[None]],
    env: dict[str, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(forks, "SETTLED_S", 0.0)
    for name in ("second", "third"):
        (tmp_path / f"{name}.py").write_text(WAITS)
    made = forks.Forks({**env, "PYTHONPATH": str(tmp_path)}, [sys.executable, "-m", "train"], print)

    def serves(*modules: str) -> bool:
        server = made.server_for(SLOT)
        return server is not None and server.ready.is_set() and server.preload.rest == modules

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            made.start(nursery, "auto")
            for name in ("json", "second", "third"):
                before = made._server
                made.importing(SLOT, 1, Importing(name))
                await until(lambda before=before: made._server is not before and serves("json"), 30.0)
            (tmp_path / "second.py.go").touch()
            await until(lambda: serves("json", "second"), 30.0)
            nursery.cancel_scope.cancel()

    run(main)
