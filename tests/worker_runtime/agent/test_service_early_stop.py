"""An agent that gets SIGTERM while the controller is answering its Hello."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import trio

from perdure.protocol.host.process_id import this_process
from perdure.protocol.messages.codec import decode_from_agent, encode_body, pack, unpack
from perdure.protocol.messages.controller_agent import Hello, Report, StopRequest, Welcome
from perdure.protocol.run_files.endpoint import Endpoint
from perdure.protocol.run_files.keys import create_keys
from perdure.protocol.settings import Settings
from perdure.protocol.transport.router import AuthenticatedRouter
from perdure.protocol.transport.wire import Received

JOB = "early-stop"


def test_the_controller_that_accepts_a_stopping_agent_gets_a_stop_request(tmp_path: Path) -> None:
    """Otherwise the other agents would wait for this one, and then train without it."""
    keys = create_keys(tmp_path / "keys.json")
    said = tmp_path / "said"

    def start() -> subprocess.Popen[bytes]:
        command = [Path(sys.executable).with_name("perdure"), "run", "--nproc=1", "--agents=2", f"--run-dir={tmp_path}"]
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM"))}
        with open(said, "wb") as output:
            return subprocess.Popen([*command, "--", "true"], env={**environ, "PERDURE_JOB": JOB}, stderr=output)

    async def answer(wire: AuthenticatedRouter, event: Received, agent: subprocess.Popen[bytes]) -> int | None:
        """On Hello, signal the agent and then accept it. Return the code of its stop request."""
        envelope = unpack(event.frame)
        message = decode_from_agent(envelope.body)
        if isinstance(message, Hello):
            agent.send_signal(signal.SIGTERM)
            while "stopping this agent's ranks" not in said.read_text():  # noqa: ASYNC110
                await trio.sleep(0.005)
            wire.send(event.peer, pack(JOB, 1, envelope.session, 0, 0, encode_body(Welcome(1, Settings()))))
        assert not isinstance(message, Report), "the stop request must precede the ranks' reports"
        return message.code if isinstance(message, StopRequest) else None

    async def code_asked_for(agent: subprocess.Popen[bytes]) -> int:
        wire = AuthenticatedRouter(keys, host="127.0.0.1", heartbeat_timeout_s=20.0, expected_agents=1)
        code = None
        with trio.fail_after(60):
            async with wire.listening():
                Endpoint(JOB, 1, 1, wire.address, this_process(), keys.server_public).publish(
                    tmp_path / "endpoint.json"
                )
                while code is None:
                    for event in await wire.events():
                        code = code or (await answer(wire, event, agent) if isinstance(event, Received) else None)
        return code

    agent = start()
    try:
        assert trio.run(code_asked_for, agent) == 143
    finally:
        agent.kill()
        agent.wait()
