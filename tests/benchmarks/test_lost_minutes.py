"""The arithmetic of the minutes per fault, and the figures that the README and the manual take from it."""

import json
import re
import sys
from dataclasses import astuple
from itertools import product

import pytest

from .running import BENCHMARKS, imported

README = (BENCHMARKS.parent / "README.md").read_text()
MANUAL = (BENCHMARKS / "performance.md").read_text()
GUIDE = (BENCHMARKS.parent / "docs/faults.md").read_text()
BRIDGE = "Megatron Bridge"
REPLICATED = "perdure, --replication 1"
NVRX = "NVRx, replicated local checkpoints"
ROUND_TIMES = {"step_s": 10, "stall_s": 0.5, "durable_s": 60, "local_s": 10, "transfer_s": 20}
MATRIX = json.loads((BENCHMARKS / "fault_matrix.json").read_text())


@pytest.fixture
def model(monkeypatch):
    with imported("lost_minutes", monkeypatch) as module:
        yield module


@pytest.fixture
def output(model, monkeypatch, capsys):
    """Return a function that runs the script, and returns its JSON."""

    def run(*options):
        monkeypatch.setattr(sys, "argv", ["lost_minutes.py", "--json", *options])
        model.main()
        return json.loads(capsys.readouterr().out)

    return run


def bridge_rows(job, model="dense"):
    return {row["system"]: row for row in job["rows"] if (row["layout"], row["model"]) == (BRIDGE, model)}


def range_of(row):
    return f"{row['lost']} to {row['lost_cold']}"


def table_after(heading, page):
    """Return the cells of the first table below a heading, without its header."""
    table = re.search(r"(^\|.*\n)+", page.partition(f"# {heading}\n")[2], re.MULTILINE)[0]
    return [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]


@pytest.mark.parametrize(("mix", "total"), [("llama-3", 419), ("ft-hsdp", 678)])
def test_the_published_counts_add_up_to_their_papers_total(model, mix, total):
    assert sum(cause.count for cause in model.MIXES[mix]) == total
    assert sum(model.shares_of(model.MIXES[mix]).values()) == pytest.approx(1)


def test_a_durable_checkpoint_is_half_an_interval_and_its_write_behind(model):
    loss = model.durable_checkpoints_only(model.Job(**ROUND_TIMES), {"sigkill": 0.75, "node": 0.25})
    assert loss == pytest.approx((200 + 60 + 0.25 * 60, 900 + 60, 6 * 0.5))


def test_a_matrix_that_was_measured_without_bridge_gives_the_other_layouts(output, tmp_path):
    columns = {name: column for name, column in MATRIX["columns"].items() if not name.startswith("bridge")}
    path = tmp_path / "matrix.json"
    path.write_text(json.dumps(MATRIX | {"columns": columns}))
    result = output("--matrix", str(path))
    assert result["rows"] == [row for row in output()["rows"] if row["layout"] != BRIDGE]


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
    loss = model.loss_at(model.Intervals(1, 1), model.Job(rank_gb=rank_gb, **ROUND_TIMES), {"node": 1.0}, sources)
    assert loss.repeated_s == pytest.approx(5 + 10 + replication_s)


def test_a_node_that_is_lost_during_the_update_takes_the_standby_checkpoint_with_it(model):
    sources = {"node": model.Source.RESCUE, "update": model.Source.STANDBY}
    loss = model.perdure(model.Job(**ROUND_TIMES), {"node": 1.0}, sources, has_local_tier=False)
    assert loss.repeated_s == pytest.approx(5 + 0.03 * (895 + 60))


@pytest.mark.parametrize("has_local_tier", [False, True])
def test_the_first_interval_follows_the_gpus_and_then_the_faults(model, has_local_tier):
    def intervals(**job):
        job = model.Job(**ROUND_TIMES, **job)
        chosen = model.automatic_intervals(job, rescued=0.97, lost_nodes=0, has_local_tier=has_local_tier)
        return [each.staged for each in chosen]

    assert intervals()[0] < intervals(ranks=8)[0]
    assert intervals()[0] < intervals()[8]


def test_a_ranks_state_follows_the_model_and_the_gpus(output):
    assert [(job["ranks"], job["rank_gb"]) for job in output()["jobs"]] == [(8192, 0.7), (1024, 5.5)]
    (job,) = output("--jobs=llama-405b-1024", "--parameters=70e9", "--ranks=32")["jobs"]
    assert job["rank_gb"] == 30.6
    assert [job["rank_gb"] for job in output("--rank-gb=10")["jobs"]] == [10, 10]


@pytest.mark.parametrize(
    ("system", "has_imports", "warm_share", "cold_share"),
    [
        ("torchrun + DCP", True, 1, 1),
        (NVRX, True, 1, 1),
        (f"{NVRX}, in process", False, 1 / 8, 1 / 8),
        ("perdure, default", False, 1, 1),
        (REPLICATED, False, 1, 1),
        (f"{REPLICATED}, in process", False, 1 / 8, 1 / 8),
        (f"{REPLICATED} --warm-up-stages", False, 1 / 8, 371 / 866),
    ],
)
def test_each_system_is_credited_only_with_what_it_does(model, system, has_imports, warm_share, cold_share):
    def idle_s(restarts):
        shares = model.shares_of(model.MIXES["llama-3"])
        return model.losses_of(model.Job(restart_s=0), shares, MATRIX, "bridge", restarts)[system].idle_s

    parts = model.Restart(
        stop_s=1, imports_s=20, groups_s=2, setup_s=4, graphs_s=8, first_step_s=80, cold_first_step_s=800
    )
    before_step_s = idle_s(model.EQUAL_RESTARTS) + 15 + 20 * has_imports
    assert idle_s(model.Restarts(parts)) == pytest.approx(before_step_s + 80 * warm_share)
    assert idle_s(model.Restarts(parts, is_cold=True)) == pytest.approx(before_step_s + 800 * cold_share)


def test_a_given_restart_replaces_its_parts_for_all_systems(output):
    shorter, longer = (output(f"--restart-s={seconds}")["rows"] for seconds in (90, 150))
    for short, long in zip(shorter, longer, strict=True):
        assert short["lost"] == short["lost_cold"]
        if short["system"] != "torchft":
            assert long["idle"] - short["idle"] == pytest.approx(1)


def test_the_manual_has_the_assumptions_of_both_jobs(model):
    parts_table = table_after("The parts of a restart", MANUAL)
    job_table = table_after("The other assumptions", MANUAL)
    for column, differences in enumerate(model.JOBS.values(), start=1):
        job, parts = model.job_from({"parameters": 405e9, **differences})
        *seconds, stages = astuple(parts)
        assert stages == 8
        assert [float(row[column]) for row in parts_table] == [*seconds, job.durable_s, job.own_restart_s]
        assert [float(row[column]) for row in job_table] == [
            round(job.rank_gb, 1),
            job.step_s,
            job.between_faults_s / 3600,
        ]


@pytest.mark.parametrize(
    ("layout", "system", "stall_s"),
    [
        ("bridge", REPLICATED, 0.25),
        ("bridge", "perdure, default", 0.25),
        ("bridge", f"{REPLICATED}, in process, without the overlap", 0.25 + 2),
        ("bridge", NVRX, 0.5 + 2 * 2),
        ("bridge", f"{NVRX}, in process", 0.5 + 2 * 2),
        ("bridge", "torchrun + DCP", 0.5 + 2),
        ("fsdp2", "lm-resiliency", 0.5 + 2),
        ("hsdp", "torchft", 0.5 + 2),
    ],
)
def test_each_system_is_charged_its_cpu_time_and_the_transfers_that_it_awaits(model, layout, system, stall_s):
    shares = model.shares_of(model.MIXES["llama-3"])
    copies = model.Copies(model.Stalls(perdure_s=0.25, peer_s=0.5))
    own = model.losses_of(model.Job(to_host_s=2), shares, MATRIX, layout, copies=copies)
    given = model.losses_of(model.Job(to_host_s=2, stall_s=stall_s), shares, MATRIX, layout)
    assert own[system] == pytest.approx(given[system])


def test_a_copy_is_usable_only_after_its_transfer(model):
    sources = {"sigkill": model.Source.STANDBY}
    loss = model.loss_at(model.Intervals(1), model.Job(to_host_s=2, **ROUND_TIMES), {"sigkill": 1.0}, sources)
    assert loss.repeated_s == pytest.approx(5 + 2)


def test_a_ratio_compares_with_nvrx_for_the_same_model_and_kind_of_restart(output):
    (job,) = output("--jobs=llama-405b-1024")["jobs"]
    for kind, restart in product(("dense", "experts"), ("", ", in process")):
        rows = bridge_rows(job, kind)
        ours = rows[REPLICATED + restart]
        assert ours["ratio"] == pytest.approx(ours["lost"] / rows[NVRX + restart]["lost"], abs=0.02)


def test_the_manual_has_the_stalls(model):
    shown = [(float(row[2]), float(row[3])) for row in table_after("The stall of a copy", MANUAL)]
    ours, nvrx = zip(*model.BRIDGE_STALLS.values(), strict=True)
    own_loop, _ = zip(*model.OWN_LOOP_STALLS.values(), strict=True)
    assert shown == [ours, nvrx, own_loop]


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


def test_the_manual_has_the_computed_minutes(model, output):
    assert f"\n\n{model.table_of(output()['jobs'])}\n\n" in MANUAL, "benchmarks/lost_minutes.py prints the table"
    other = bridge_rows(output("--mix=ft-hsdp", "--jobs=llama-405b-8192"))
    assert f"{range_of(other['perdure, default'])} minutes with the default" in MANUAL
    assert f"against {range_of(other[REPLICATED])} with" in MANUAL


def test_the_guide_has_the_share_of_the_time_that_the_tier_saves(output):
    shares = {}
    for gpus in (128, 256, 1024, 8192):
        between_faults_s = 24 * 3600 * 1024 / gpus
        name = "llama-405b-8192" if gpus == 8192 else "llama-405b-1024"
        rows = bridge_rows(output("--jobs", name, f"--ranks={gpus}", f"--between-faults-s={between_faults_s}"))
        lost = {system: row["lost"] for system, row in rows.items()}
        shares[gpus] = 100 * (lost["perdure, default"] - lost[REPLICATED]) * 60 / between_faults_s
    assert shares[128] < 0.1 < shares[256], "the tier no longer pays from a few hundred GPUs"
    _, on_256, on_1024, on_8192 = (f"{share:.2f} %" for share in shares.values())
    assert f"{on_256} of the job's time on 256 GPUs, {on_1024} on 1,024, and {on_8192} on 8,192" in GUIDE


def test_the_readme_has_the_ratios_to_nvrx(output):
    (job,) = output("--jobs=llama-405b-1024")["jobs"]

    def ratios(system):
        return (f"{bridge_rows(job, kind)[system]['ratio']:.2f}" for kind in ("dense", "experts"))

    dense, experts = ratios(f"{REPLICATED}, in process")
    assert f"{dense} of NVRx's minutes with a dense model, and {experts} with experts" in README
    dense, experts = ratios(f"{REPLICATED}, in process, without the overlap")
    assert f"Without the overlap, the ratios are {dense} and {experts}" in README


def test_the_readmes_bridge_table_has_the_manuals_figures():
    expected = []
    for system, killed, raised, _hung, _lost, preempted, *_ in table_after("One Bridge job under each system", MANUAL):
        if "NVRx's interval" in system:  # the README has only its own command
            continue
        row = []
        for cell in (killed, raised, preempted):
            seconds, *steps = map(float, re.findall(r"[\d.]+", cell))
            row += [seconds, sum(steps) / len(steps)]
        expected.append(row)
    rows = table_after("Compared with NVRx", README)
    assert [[*map(float, re.findall(r"[\d.]+", " ".join(row[1:])))] for row in rows] == expected
