"""The metrics of a model, and the alert rules and the runbook that go with them."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from prometheus_client import generate_latest

from perdure.controller.exporter.server import _ModelCollector
from perdure.controller.history.reader import HistoryReader
from perdure.controller.model.build import build_model
from perdure.protocol.exit_codes import ExitCode

from ..large_job import write_large_job
from ..synthetic_history import START, running
from .metric_samples import samples

ROOT = Path(__file__).parents[3]
EXAMPLES = ROOT / "examples" / "monitoring"
ALERTS = [rule["alert"] for rule in yaml.safe_load((EXAMPLES / "alerts.yml").read_text())["groups"][0]["rules"]]

needs_promtool = pytest.mark.skipif(shutil.which("promtool") is None, reason="needs Prometheus's promtool")


def promtool(*words, text=None):
    done = subprocess.run(["promtool", *words], input=text, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_values_are_the_models_and_unknown_ones_are_left_out(tmp_path):
    past = running(tmp_path)
    assert {("perdure_step",), ("perdure_goodput_ratio",)}.isdisjoint(samples(past.model()))
    past.trained(0, range(1, 11))
    past.recover(step=10)
    past.trained(1, range(5, 21))
    found = samples(model := past.model())
    assert [found[f"perdure_{name}",] for name in ("step", "incidents_total", "lost_steps_total")] == [20, 1, 6]
    assert found["perdure_incidents_by_kind", "exception"] == 1
    wall_s = sum(value for key, value in found.items() if key[0] == "perdure_wall_time_seconds")
    assert wall_s == pytest.approx(model.goodput.wall_s)


def test_the_number_of_series_does_not_grow_with_the_job(tmp_path):
    found = []
    for ranks, incidents in ((2, 1), (10_000, 40)):
        write_large_job(tmp_path / str(ranks), ranks, incidents)
        found.append(samples(build_model(HistoryReader(tmp_path / str(ranks)).read(), START)).keys())
    assert found[0] == found[1]


def test_rules_dashboard_and_manual_use_the_metrics_that_exist(tmp_path):
    exposed = generate_latest(_ModelCollector(running(tmp_path).model())).decode()
    names = {*re.findall(r"# TYPE (\w+)", exposed), "perdure_job"}
    for name in ("alerts.yml", "grafana-dashboard.json"):
        assert set(re.findall(r"perdure_\w+", (EXAMPLES / name).read_text())) <= names
    assert set(re.findall(r"perdure_\w+", (ROOT / "docs" / "json.md").read_text())) == names


def test_the_runbook_has_every_alert_and_exit_code():
    runbook = (ROOT / "docs" / "runbook.md").read_text()
    assert re.findall(r"^### (Perdure\w+)", runbook, re.MULTILINE) == ALERTS
    assert "(exit-codes.md)" in runbook
    cells = " ".join(re.findall(r"^\| ([\d, ]+) \|", (ROOT / "docs" / "exit-codes.md").read_text(), re.MULTILINE))
    assert sorted(map(int, re.findall(r"\d+", cells))) == list(ExitCode)


@needs_promtool
def test_promtool_accepts_the_metrics_and_the_configuration(tmp_path):
    model = running(tmp_path, job='a"\\\n{b}').model()
    promtool("check", "metrics", text=generate_latest(_ModelCollector(model)).decode())
    promtool("check", "config", EXAMPLES / "prometheus.yml")


HEALTHY = {
    'up{job="perdure",': "1x200",
    **{f'perdure_health{{state="{state}",': "0x200" for state in ("stalled", "unresponsive", "degraded")},
    "perdure_incidents_total{": "30x150 31x50",
    "perdure_repeatedly_failing_nodes{": "1x200",
    'perdure_budget_used{setting="num_in_job_restarts",': "1x200",
    'perdure_budget_limit{setting="num_in_job_restarts",': "10x200",
    "perdure_hot_spares{": "0x200",
    'perdure_checkpoint_timestamp_seconds{tier="durable",': "0+60x200",
    'perdure_wall_time_seconds{part="productive",': "0+57x200",
    "perdure_goodput_ratio{": "0.9x200",
}
"""The series of a healthy job, with one value per minute."""

BROKEN = {
    "PerdureJobStalled": ('perdure_health{state="stalled",', "0x178 1x20"),
    "PerdureJobFailed": ('up{job="perdure",exit_code="93",', "_x170 0x30"),
    "PerdureJobDown": ('up{job="perdure",', "1x170 0x30"),
    "PerdureControllerUnresponsive": ('perdure_health{state="unresponsive",', "0x170 1x30"),
    "PerdureJobDegraded": ('perdure_health{state="degraded",', "0x170 1x30"),
    "PerdureFrequentIncidents": ("perdure_incidents_total{", "30x170 31+1x30"),
    "PerdureNodeFailsRepeatedly": ("perdure_repeatedly_failing_nodes{", "1x170 2x30"),
    "PerdureRestartBudgetLow": ('perdure_budget_used{setting="num_in_job_restarts",', "8x200"),
    "PerdureNoHotSpares": ("perdure_hot_spares{", "8x100 0x100"),
    "PerdureCheckpointsFailing": ('perdure_checkpoint_failing{tier="durable",', "0x170 1x30"),
    "PerdureCheckpointOld": ('perdure_checkpoint_timestamp_seconds{tier="durable",', "0x200"),
    "PerdureLowGoodput": ('perdure_wall_time_seconds{part="productive",', "0+40x200"),
}


@needs_promtool
def test_each_alert_fires_for_its_problem_and_none_for_a_healthy_job(tmp_path):
    assert list(BROKEN) == ALERTS
    cases = [
        {
            "interval": "1m",
            "input_series": [{"series": f'{s}perdure_job="a"}}', "values": v} for s, v in (HEALTHY | change).items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "3h",
                    "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing],
                }
            ],
        }
        for firing, change in [([], {}), *(([name], dict([series])) for name, series in BROKEN.items())]
    ]
    (tmp_path / "cases.yml").write_text(yaml.dump({"rule_files": [str(EXAMPLES / "alerts.yml")], "tests": cases}))
    promtool("test", "rules", tmp_path / "cases.yml")
