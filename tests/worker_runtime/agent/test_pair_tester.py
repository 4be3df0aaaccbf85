"""The agent's part of the pair test, with real processes on gloo. tests/gpu/test_hidden_path.py has a whole job."""

import os
import socket
from contextlib import asynccontextmanager

import pytest
import trio

from perdure.protocol.reports.pair_test import EndState, LinkEnd, PairOrder, Trial
from perdure.worker_runtime.agent.pair_tester import PairTester, pair_backend
from perdure.worker_runtime.agent.processes.reaper import children
from perdure.worker_runtime.shared.environment_rules import Stack

from ...mentions import Mentions

TRIAL = Trial(1, 1)
LONG_S = 120.0
ENVIRON = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "PERDURE_LISTEN_ADDRESS": "127.0.0.1"}


class Agent:
    def __init__(self, nursery, environ):
        send, self._reports = trio.open_memory_channel(8)
        self._tester = PairTester("n0", send.send_nowait, lambda: environ)
        self._nursery = nursery

    def order(self, *ends, limit_s=LONG_S):
        self._tester.follow(PairOrder(TRIAL, ends, limit_s) if ends else None, self._nursery)

    async def results(self):
        return (await self._reports.receive()).results


@asynccontextmanager
async def agents(count, environ=ENVIRON):
    """The nursery closes only once the withdrawal of the orders has ended all processes."""
    before = set(children())
    with trio.fail_after(2 * LONG_S):
        async with trio.open_nursery() as nursery:
            started = [Agent(nursery, environ) for _ in range(count)]
            yield started
            for agent in started:
                agent.order()
    assert set(children()) <= before


def end(link, rank, port=None):
    return LinkEnd(link, rank, 0, "gloo", None if port is None else ("127.0.0.1", port))


@pytest.mark.slow
def test_a_link_passes_and_one_whose_peer_is_silent_fails_at_the_deadline():
    async def test(silent_port):
        async with agents(3) as (first, second, third):
            first.order(end(0, 0))
            second.order(end(0, 1))
            third.order(end(1, 1))
            ready = [result for agent in (first, second, third) for result in await agent.results()]
            assert [result.state for result in ready] == [EndState.READY] * 3

            first.order(end(0, 0, ready[0].port))
            second.order(end(0, 1, ready[0].port))
            third.order(end(1, 1, silent_port), limit_s=0.5)
            done = [result for agent in (first, second, third) for result in await agent.results()]
            assert [result.state for result in done] == [EndState.PASSED, EndState.PASSED, EndState.FAILED], done
            assert done[2].error == Mentions("0.5 s")

    with socket.create_server(("127.0.0.1", 0)) as silent:
        trio.run(test, silent.getsockname()[1])


@pytest.mark.parametrize(
    ("torch", "limit_s", "error"),
    [
        ("raise ImportError('no libcudart')", LONG_S, Mentions("code 1", "no libcudart")),
        ("import signal; signal.pause()", 0.2, Mentions("not started", "0.2 s")),
    ],
)
def test_a_process_that_does_not_start_is_no_failure_of_the_network(tmp_path, torch, limit_s, error):
    (tmp_path / "torch.py").write_text(torch)

    async def test():
        async with agents(1, ENVIRON | {"PYTHONPATH": str(tmp_path)}) as (agent,):
            agent.order(end(0, 0), limit_s=limit_s)
            (result,) = await agent.results()
            assert (result.state, result.error) == (EndState.BROKEN, error)

    trio.run(test)


def test_nccl_can_use_only_the_network_and_keeps_the_sites_adapters(tmp_path):
    names = ("P2P_DISABLE", "SHM_DISABLE", "MNNVL_ENABLE", "IB_HCA", "COMM_ID")
    (tmp_path / "torch.py").write_text(
        f"import os, sys; sys.exit(str([os.getenv('NCCL_' + each) for each in {names}]))"
    )
    site = {"NCCL_MNNVL_ENABLE": "1", "NCCL_IB_HCA": "mlx5", "NCCL_COMM_ID": "n0:1", "PYTHONPATH": str(tmp_path)}

    async def test():
        async with agents(1, ENVIRON | site) as (agent,):
            agent.order(end(0, 0))
            (result,) = await agent.results()
            assert result.error.endswith("['1', '1', '0', 'mlx5', None]")

    trio.run(test)


@pytest.mark.parametrize(
    ("stack", "backend"),
    [
        (Stack(True, "2.9.0"), "nccl"),
        (Stack(False, "2.9.0"), "gloo"),
        (Stack(True, "2.9.0+cpu"), "gloo"),
        (Stack(), ""),
    ],
)
def test_the_backend_follows_the_nodes_gpus_and_its_torch(stack, backend):
    assert pair_backend(stack) == backend
