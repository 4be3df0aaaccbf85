"""Checkpoints of tensors on a GPU: stream order, pinning, and results of aborted collectives."""

import pytest

HEAD = """
        from perdure.checkpoint_io import load, save
        def saved(name, like):
            state = {"w": torch.empty(like.shape)}
            load(state, checkpoint_id=name)
            return state["w"].tolist()
"""


@pytest.mark.stub
def test_the_result_of_a_collective_that_the_watchdog_aborted_is_not_saved(run_on_gpus, tmp_path):
    run_on_gpus(
        HEAD
        + """
        init_alone()
        w = torch.ones(4, device="cuda")
        dist.all_reduce(w)
        save({"w": w}, checkpoint_id="good")
        machine.network_down()
        dist.all_reduce(w)
        with pytest.raises(dist.DistBackendError, match="has failed with COMM_ERROR"):
            save({"w": w}, checkpoint_id="bad")
        assert w.tolist() != saved("good", w) == [1.0] * 4
        """,
        TORCH_NCCL_ASYNC_ERROR_HANDLING="2",
        TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="100",
    )
    assert [path.parent.name for path in tmp_path.glob("*/.metadata")] == ["good"]


def test_copies_are_ordered_against_the_trainers_stream(run_on_gpus):
    run_on_gpus(
        HEAD
        + """
        with torch.cuda.stream(torch.cuda.Stream()):
            w = torch.zeros(4, device="cuda")
            torch.cuda._sleep(5 * 10**8)
            w.add_(3)
            save({"w": w}, checkpoint_id="one")
            torch.cuda._sleep(10**9)
            w.fill_(-1)
            load({"w": w}, checkpoint_id="one")
            assert w.tolist() == [3.0] * 4
        """
    )


@pytest.mark.stub
def test_memory_is_pinned_on_the_states_device_whenever_that_is_a_gpu(run_on_gpus, gpus):
    run_on_gpus(
        HEAD
        + """
        for name, w in [("cpu", torch.ones(4)), ("gpu", torch.ones(4, device=2)), ("more", torch.ones(9000, device=2))]:
            save({"w": w}, checkpoint_id=name)
            assert saved(name, w) == w.tolist()
            assert len(machine.calls("pin", code=0)) == ["cpu", "gpu", "more"].index(name)
        """
    )
    assert [(call["gpu"], call["code"]) for call in gpus.calls("unpin")][:1] == [(2, 0)]
    assert [call["gpu"] for call in gpus.calls("context")] == [2]


@pytest.mark.stub
def test_a_failure_to_pin_is_logged_once_and_does_not_reach_the_trainer(run_on_gpus, gpus):
    gpus.pinning_fails()
    stderr = run_on_gpus(
        HEAD
        + """
        w = torch.ones(4, device="cuda")
        for step in (2, 3):
            save({"w": w.add_(1)}, checkpoint_id=f"step{step}")
            assert saved(f"step{step}", w) == [step] * 4
        """
    )
    assert stderr.count("cannot pin") == 1
    assert "(CUDA error 2: out of memory)" in stderr


@pytest.mark.stub
def test_pinning_reports_a_failed_device_and_an_interpreter_without_threads(run_on_gpus):
    run_on_gpus(
        """
        import threading
        from perdure.checkpoint_io.saving.staging_buffer import Pinning
        pinning = Pinning()
        machine.lost(1)
        pinning.pin(torch.zeros(8, dtype=torch.uint8), torch.device("cuda", 1))
        assert pinning.failure.startswith("CUDA error"), pinning.failure
        pinning.pin(torch.zeros(8, dtype=torch.uint8), torch.device("cuda", machine.gpus))
        assert "invalid device ordinal" in pinning.failure, pinning.failure
        threading.stack_size(1 << 60)
        pinning.pin(torch.zeros(8, dtype=torch.uint8), torch.device("cuda", 1))
        assert pinning.failure == "can't start new thread"
        """
    )


def test_preparing_a_save_does_not_disturb_the_capture_of_a_graph(launch_on_gpus, gpus, tmp_path):
    job = launch_on_gpus(
        """
        import threading, torch
        @perdure.resilient
        def train(round):
            state, graph = {"w": torch.zeros(4, device="cuda")}, torch.cuda.CUDAGraph()
            with torch.cuda.graph(graph):
                round.checkpointer.prepare(state)
                state["w"].add_(1)
                for name in ("perdure-layout", "perdure-staging"):
                    for thread in threading.enumerate():
                        if thread.name == name:
                            thread.join()
            graph.replay()
            round.checkpointer.save(1, state)
        train()
        """,
        nproc=1,
        save=tmp_path / "checkpoints",
        num_in_job_restarts=0,
    )
    assert job.wait_end() == 0, job.output()
    assert "cannot pin" not in job.output()
    if not gpus.is_real:
        assert [call["code"] for call in gpus.calls("pin")] == [0]


@pytest.mark.distinct_gpus
def test_tensors_that_a_fresh_state_lacks_are_created_on_the_gpu(run_on_gpus):
    run_on_gpus(
        """
        from perdure.checkpoint_io import load, save
        torch.cuda.set_device(1)
        save({"average": {"w": torch.full((4,), 5.0, device="cuda")}}, checkpoint_id="one")
        load(state := {"average": {}}, checkpoint_id="one")
        assert (state["average"]["w"].device.index, state["average"]["w"].tolist()) == (1, [5.0] * 4)
        """
    )


@pytest.mark.stub
def test_a_buffer_that_is_freed_to_make_room_is_unregistered(run_on_gpus):
    run_on_gpus(
        """
        from concurrent.futures import ThreadPoolExecutor
        from unittest.mock import MagicMock
        from perdure.checkpoint_io.saving import staging as module
        from perdure.checkpoint_io.saving.buffers import Buffers, build_layout
        from perdure.checkpoint_io.state.flatten import flatten
        device = torch.device("cuda", 0)
        small, large = (build_layout(flatten({"w": torch.ones(size)}), 0, 1, atomic=False) for size in (10_000, 15_000))
        module._SLACK_BYTES = 0
        def count_pinned():
            return len(machine.calls("pin", code=0)) - len(machine.calls("unpin", code=0))
        def check_room(layout, *_):
            if layout is large and count_pinned() == 2:
                raise module.StagingError("no room")
        module._check_room = check_room
        def resize_in_background(staging, layout):
            with ThreadPoolExecutor() as pool:
                assert pool.submit(staging.resize, layout).exception()
            assert count_pinned() == 2
            buffers = Buffers(MagicMock(), atomic=False)
            buffers.staging = staging
            buffers._device = device
            buffers.pin(MagicMock(), 60)
        for make_room, left in [(module.Staging.borrow, 1), (module.Staging.resize, 0), (resize_in_background, 0)]:
            staging = module.Staging(small)
            assert staging.await_allocation(60)
            for buffer in staging.buffers:
                buffer.pin(device)
            make_room(staging, large)
            assert count_pinned() == left, make_room
            staging.close()
        """
    )
