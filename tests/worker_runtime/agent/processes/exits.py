"""Waits for the exit of a forked process."""

from perdure.protocol.names import Slot
from perdure.worker_runtime.agent.processes.fork_server import ForkServer
from perdure.worker_runtime.agent.processes.rank_process import finish, spawn, wait_exit

SLOT = Slot("n0/0")


async def end_of(
    command: list[str], env: dict[str, str], server: ForkServer | None, generation: int = 1
) -> tuple[int, str]:
    process = await spawn(command, SLOT, generation, env, fork_server=server)
    assert process.forked == (server is not None)
    code = await wait_exit(process)
    await finish(process, 0.1)
    return code, process.stderr.text()
