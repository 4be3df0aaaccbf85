"""The graphs of torch.compile, which cannot run on the stub drivers."""

from types import SimpleNamespace

from perdure.worker_runtime.rank.reuse import graphs


class Graph:
    resets = 0

    def reset(self):
        self.resets += 1


def test_compiled_code_is_dropped_only_with_graphs_that_were_captured_beside_a_communicator(monkeypatch):
    calls = []
    trees = SimpleNamespace(reset_cudagraph_trees=lambda: calls.append("trees"))
    modules = {graphs.COMPILED: trees, "torch._dynamo": SimpleNamespace(reset=lambda: calls.append("dynamo"))}
    monkeypatch.setattr(graphs, "sys", SimpleNamespace(modules=modules))
    captured, early, late = graphs.CapturedGraphs(), Graph(), Graph()
    capture_begin = captured.makers[graphs.CAPTURE](lambda graph: None)
    for graph, communicators, expected in ((early, [], []), (late, ["nccl"], ["dynamo", "trees"])):
        monkeypatch.setattr(graphs, "backends", communicators.copy)
        capture_begin(graph)
        captured.destroy()
        captured.forget_compiled()
        assert calls == expected
    assert (early.resets, late.resets) == (0, 1)
