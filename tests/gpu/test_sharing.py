"""Replicas on GPUs divide their state, and a rank without memory streams its part."""

import pytest
import torch

from perdure.checkpoint_io import read_back

pytestmark = [pytest.mark.fault, pytest.mark.stub]


def test_replicas_are_compared_after_their_queued_kernels(launch_on_gpus, gpus, tmp_path):
    job = launch_on_gpus(
        """
        import torch, perdure
        from stubcuda import machine
        from perdure.checkpoint_io.saving import sharing, staging
        from perdure.protocol.host.memory import AvailableMemory
        sharing.WAIT_S = 60.0

        @perdure.resilient
        def train(round):
            torch.cuda.set_device(round.rank + 1)
            if round.rank:
                staging.room = lambda: AvailableMemory(0, "the machine")
            with torch.cuda.stream(torch.cuda.Stream()):
                state = {name: torch.zeros(1100, 2048, device="cuda").t() for name in "ab"}
                round.checkpointer.prepare(state)
                while not machine.calls("pin"):  # before the first save
                    round.checkpointer.due(0)
                for step in (1, 2):
                    torch.cuda._sleep(10**8)
                    state["a"].add_(1)
                    state["a"][-1, -1].add_(round.rank * (step - 1))
                    assert round.checkpointer.save(step, state).wait(120)

        train()
        """,
        save=tmp_path / "save",
        save_interval=1,
    )
    assert job.wait_end() == 0
    for step, rank in ((1, 0), (1, 1), (2, 0), (2, 1)):
        expected = torch.full((2048, 1100), float(step))
        expected[-1, -1] += rank * (step - 1)
        assert torch.equal(read_back(tmp_path / "save", step=step, rank=rank)["a"], expected)
    assert [call["nbytes"] // expected.nbytes for call in gpus.calls("pin")] == [1, 2]
    assert {call["gpu"] for call in gpus.calls("context")} == {1, 2}


def test_each_replica_reads_only_its_share_from_its_gpu_to_compare_them(run_on_gpus):
    run_on_gpus(
        """
        import warnings
        from concurrent.futures import ThreadPoolExecutor
        from perdure.checkpoint_io.saving import device_sums, sharing, tensor_reader
        from perdure.checkpoint_io.state.flatten import flatten
        from perdure.checkpoint_io.state.layout import build_layout
        from perdure.checkpoint_io.state.round_context import RoundContext

        sharing.WAIT_S = 60.0
        store = torch.distributed.HashStore()
        contexts = [RoundContext(rank, 3, 7, 0, store=lambda: store, node_ranks=3) for rank in range(3)]
        ranks = [sharing.NodeSharing.of(context, "node") for context in contexts]
        weights = {name: torch.rand(256, 256) for name in "abcdef"}
        states = [{name: weight.to(rank) for name, weight in weights.items()} for rank in range(3)]
        copy_all, copied = tensor_reader.copy_all, []
        tensor_reader.copy_all = lambda into, parts: (copied.extend(parts), copy_all(into, parts))

        def agree(rank, topic):
            flat = flatten(states[rank])
            layout = build_layout(flat, rank, 3, atomic=False)
            stored = tensor_reader.TensorReader(weights).checksums(layout.items)
            omitted = ranks[rank].agree(topic, flat, layout)
            assert all(checksum == stored[name] for name, checksum, _ in omitted)
            return weights.keys() - {name for name, _, _ in omitted}

        def staged_and_read(topic):
            copied.clear()
            with ThreadPoolExecutor(3) as threads:
                staged = "".join(sorted(name for names in threads.map(agree, range(3), [topic] * 3) for name in names))
            read = [sum(part.nbytes for part in copied if part.device.index == rank) for rank in range(3)]
            return staged, [nbytes / weights["a"].nbytes for nbytes in read]

        def hash_unless_full(tensors):
            if tensors["a"].device.index == 2:
                raise torch.OutOfMemoryError
            return device_sums.hash_on_devices(tensors)

        assert staged_and_read("equal") == ("abcdef", [2, 2, 2])
        for name in "ab":  # rank 0 is the one that reads a
            states[0][name][:2, :4].neg_()
        assert staged_and_read("diverged") == ("aaabbcdef", [2, 2, 2])
        sharing.hash_on_devices = hash_unless_full
        assert staged_and_read("full") == ("aaabbcccdefff", [2, 2, 6])
        assert all([rank.end() for rank in ranks])

        device_sums._BLOCK_BYTES = 1 << 18
        tensors = states[0] | {"large": torch.zeros(2048, 1024, device=0).t()}
        torch.cuda.reset_peak_memory_stats()
        with warnings.catch_warnings(record=True, action="always") as caught:
            torch.cuda.set_sync_debug_mode("warn")
            device_sums.hash_on_devices(tensors)
        assert sum("called a synchronizing" in str(warning.message) for warning in caught) == 1
        assert torch.cuda.max_memory_allocated() - torch.cuda.memory_allocated() < tensors["large"].nbytes
        """
    )
