"""The arithmetic of the minutes per fault, and the figures that the README and the manual take from it."""

import json
import re
import sys

import pytest

from .running import BENCHMARKS, imported

README = (BENCHMARKS.parent / "README.md").read_text()
MANUAL = (BENCHMARKS.parent / "docs/performance.md").read_text()
MATRIX = json.loads((BENCHMARKS / "fault_matrix.json").read_text())


@pytest.fixture
def model(monkeypatch):
    with imported("lost_minutes", monkeypatch) as module:
        yield module


@pytest.fixture
def minutes(model, monkeypatch, capsys):
    """Return a function that runs the script, and returns its rows by layout and system."""

    def run(*options):
        monkeypatch.setattr(sys, "argv", ["lost_minutes.py", "--json", *options])
        model.main()
        return {(row.pop("layout"), row.pop("system")): row for row in json.loads(capsys.readouterr().out)["rows"]}

    return run


def table_after(heading, page):
    """Return the cells of the first table below a heading, without its header."""
    table = re.search(r"(^\|.*\n)+", page.partition(f"# {heading}\n")[2], re.MULTILINE)[0]
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


@pytest.mark.parametrize(("mix", "total"), [("llama-3", 419), ("ft-hsdp", 678)])
def test_the_published_counts_add_up_to_their_papers_total(model, mix, total):
    assert sum(cause.count for cause in model.MIXES[mix]) == total
    assert sum(model.shares_of(model.MIXES[mix]).values()) == pytest.approx(1)


def test_a_durable_checkpoint_is_half_an_interval_and_its_write_behind(model):
    loss = model.durable_checkpoints_only(model.Job(), {"sigkill": 0.75, "node": 0.25})
    assert loss == pytest.approx((200 + 60 + 0.25 * 60, 900 + 60, 6 * 0.5))


def test_perdure_gains_nothing_from_a_matrix_in_which_it_keeps_no_work(model):
    job = model.Job()
    shares = model.shares_of(model.MIXES["llama-3"])
    sources = dict.fromkeys([*shares, "update"], model.Source.EARLIER)
    ours = model.perdure(job, shares, sources, has_local_tier=False)
    theirs = model.durable_checkpoints_only(job, shares)
    assert ours[:2] == pytest.approx((theirs.idle_s + job.own_restart_s, theirs.repeated_s))


@pytest.mark.parametrize(("rank_gb", "replication_s"), [(1, 20), (10, 32), (60, 192)])
def test_a_lost_node_lacks_the_steps_during_a_replication_at_its_cpu_cost(model, rank_gb, replication_s):
    sources = dict.fromkeys(["node", "update"], model.Source.STANDBY)
    loss = model.loss_at(model.Intervals(1, 1), model.Job(rank_gb=rank_gb), {"node": 1.0}, sources)
    assert loss.repeated_s == pytest.approx(5 + 10 + replication_s)


def test_a_node_that_is_lost_during_the_update_takes_the_standby_checkpoint_with_it(model):
    sources = {"node": model.Source.RESCUE, "update": model.Source.STANDBY}
    loss = model.perdure(model.Job(), {"node": 1.0}, sources, has_local_tier=False)
    assert loss.repeated_s == pytest.approx(5 + 0.03 * (895 + 60))


@pytest.mark.parametrize("has_local_tier", [False, True])
def test_the_first_interval_follows_the_gpus_and_then_the_faults(model, has_local_tier):
    def intervals(**job):
        chosen = model.automatic_intervals(model.Job(**job), rescued=0.97, lost_nodes=0, has_local_tier=has_local_tier)
        return [each.staged for each in chosen]

    assert intervals()[0] < intervals(ranks=8)[0]
    assert intervals()[0] < intervals()[8]


def test_the_manual_has_the_minutes_with_each_systems_own_stall(model):
    rows = model.own_stalls(model.Job(), model.shares_of(model.MIXES["llama-3"]), MATRIX)
    shown = table_after("With each system's own stall", MANUAL)
    assert [(system, float(stall), float(lost)) for system, stall, _, lost in shown] == [
        (row["system"], row["stall_s"], row["lost"]) for row in rows
    ]


def test_the_manual_has_the_stored_matrix(model):
    columns = [["oom", "hang"], ["network"], ["xid79", "ecc", "sigkill"], ["update"], ["node"]]
    rows = table_after("What faults lose", MANUAL)
    assert len(rows) == len(MATRIX["columns"])
    assert all(job["same_bits"] for job in MATRIX["columns"].values())
    for layout, settings, *cells in rows:
        sources = model.sources_of(MATRIX, layout.lower(), settings.replace("default", "readme"))
        for kinds, cell in zip(columns, cells, strict=True):
            words = {"rescue": "none", "earlier checkpoint": "checkpoint"}
            if kinds != ["node"]:
                words["local checkpoint"] = "standby"  # the newest copy happened to be a written one
            assert {words.get(sources[kind], sources[kind]) for kind in kinds} == {cell}, (layout, settings, kinds)


def test_the_manual_has_the_computed_minutes(minutes):
    shown = {}
    for layout, system, *cells in table_after("Minutes per fault in a large job", MANUAL):
        for each in ("with replicas", "fully sharded"):
            if layout in (each, "either"):
                shown[each, system] = [*map(float, cells)]
    assert shown == {key: [*row.values()] for key, row in minutes().items()}
    other = minutes("--mix=ft-hsdp")
    default, large = (other["fully sharded", f"perdure, {name}"]["lost"] for name in ("default", "--replication 1"))
    assert f"{default} minutes, against {large}" in MANUAL


def test_the_readme_has_the_computed_minutes(minutes):
    lost = {key: row["lost"] for key, row in minutes().items()}
    shown = re.search(r"\[computed\](.*?)\n\n", README, re.DOTALL)[1]
    systems = ["perdure, --replication 1", "NVRx, replicated local checkpoints", "torchrun + DCP", "perdure, default"]
    assert re.findall(r"\d+\.\d", shown) == [str(lost["fully sharded", system]) for system in systems]


def test_the_readmes_bridge_table_has_the_manuals_figures():
    expected = []
    for system, *faults, healthy_step, _ in table_after("One Bridge job under each system", MANUAL):
        if "NVRx's interval" in system:  # the README has only its own command
            continue
        row = []
        for cell in faults:
            seconds, *steps = map(float, re.findall(r"[\d.]+", cell))
            row += [seconds, sum(steps) / len(steps)]
        expected.append([*row, float(re.sub(r"\D", "", healthy_step))])
    rows = table_after("Compared with NVRx", README)
    assert [[*map(float, re.findall(r"[\d.]+", " ".join(row[1:])))] for row in rows] == expected
