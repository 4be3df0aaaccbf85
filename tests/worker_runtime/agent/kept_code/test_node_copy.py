"""Nodes share their kept files through the run directory, with few reads and writes."""

import tarfile
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from perdure.protocol.reports.kept_code import CodeOrders
from perdure.protocol.run_files.editions import Edition
from perdure.worker_runtime.agent.kept_code import node_copy
from perdure.worker_runtime.agent.kept_code.node_copy import NodeCopy
from perdure.worker_runtime.agent.kept_code.parts import read_parts
from perdure.worker_runtime.startup.kept_files import KeptFile, status_of

from ....mentions import Mentions


@pytest.fixture
def edition(tmp_path):
    return Edition.in_run_directory(tmp_path, 1)


@pytest.fixture
def new_node(edition):
    def new(**orders):
        reports, lines = [], []
        link = SimpleNamespace(deliver=reports.append)
        context = SimpleNamespace(options=SimpleNamespace(agent="n", address=""), link=link, log=lines.append)
        node = stack.enter_context(closing(NodeCopy(context, edition, CodeOrders(1, **orders))))
        node.reports, node.lines = reports, lines
        return node

    with ExitStack() as stack:
        yield new


async def catch_up(node):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node._catch_up_forever)
        with trio.move_on_after(10):
            await node._has_caught_up.wait()
        nursery.cancel_scope.cancel()


def test_a_later_node_reads_and_stores_only_what_no_other_has(new_node, edition, tmp_path, monkeypatch):
    paths = [tmp_path / f"module_{index}.py" for index in range(100)]
    first, later = new_node(turn=0), new_node(digest_count=99)
    for path in paths:
        path.write_text(path.stem)
        later.kept.note_import(str(path), status_of(str(path)))
    for path in paths[1:]:
        first.kept.keep(KeptFile(str(path), 0, path.read_bytes()))
    trio.run(first.store)

    read = []
    read_imported = node_copy.read_imported
    monkeypatch.setattr(node_copy, "read_imported", lambda imported: read.extend(imported) or read_imported(imported))
    trio.run(catch_up, later)
    trio.run(later.store)
    assert read == [str(paths[0])]
    assert [len(part.files) for part in read_parts(edition, ())] == [99, 1]
    assert [list(report.digests) for report in later.reports] == [read]


def test_a_node_asks_for_the_digests_of_a_damaged_part(new_node, edition):
    (edition.create_directory() / "code-1").write_bytes(b"damaged")
    node = new_node(digest_count=1)
    trio.run(catch_up, node)
    assert [report.lacks_digests for report in node.reports] == [True]
    assert [line.text for line in node.lines] == [Mentions("code-1", "damaged")]


def test_format_1_is_still_read(edition):
    with tarfile.open(Path(__file__).parents[3] / "stored" / "kept-code-1.tar.xz") as stored:
        (edition.create_directory() / "code-1").write_bytes(stored.extractfile("code-1").read())
    (part,) = read_parts(edition, ())
    assert [(file.path, file.source) for file in part.files] == [("/project/train.py", b"print(1)")]
    assert part.existing == ["/project/late.py"]
