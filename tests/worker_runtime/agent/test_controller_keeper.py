"""The agent keeps its own controller running."""

import errno
import os
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from perdure.protocol.host.children import start
from perdure.worker_runtime.agent import controller_keeper
from perdure.worker_runtime.agent.controller_keeper import keep_controller


def test_a_start_that_the_system_refuses_is_tried_again(
    run: Callable[[Callable[[], Awaitable[Any]]], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Out of memory for a moment: the ranks must not lose their agent for that."""
    refusals = [OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)) for _ in range(controller_keeper.RESTARTS + 2)]
    said: list[str] = []
    codes: list[int] = []

    def start_when_there_is_room(command: Sequence[str], **options: Any) -> int:
        if refusals:
            raise refusals.pop()
        return start(command, **options)

    monkeypatch.setattr(controller_keeper, "start", start_when_there_is_room)
    monkeypatch.setattr(controller_keeper, "RETRY_S", 0.0)

    async def main() -> None:
        await keep_controller(["sh", "-c", "exit 3"], said.append, codes.append, lambda: False, lambda: None)

    run(main)
    assert codes == [3]
    assert said == ["the controller cannot be started (Cannot allocate memory); retrying every 0 s"]


@pytest.mark.parametrize(
    ("failures", "over", "starts", "code"),
    [(1, False, 2, 3), (99, False, controller_keeper.RESTARTS + 1, 70), (99, True, 1, 70)],
)
def test_a_controller_that_fails_is_started_again_unless_it_always_does(
    run: Callable[[Callable[[], Awaitable[Any]]], Any],
    tmp_path: Path,
    failures: int,
    over: bool,
    starts: int,
    code: int,
) -> None:
    """Exit code 70 means a crash, unless the job has ended with a trainer's own exit code 70."""
    said: list[str] = []
    codes: list[int] = []
    started = tmp_path / "started"
    script = f"echo >> {started}; [ $(wc -l < {started}) -gt {failures} ] && exit 3; exit 70"

    async def main() -> None:
        await keep_controller(["sh", "-c", script], said.append, codes.append, lambda: over, lambda: None)

    run(main)
    assert codes == [code]
    assert len(started.read_text()) == starts
    assert len([text for text in said if "failed with the traceback above; restarting it" in text]) == starts - 1
