"""Metrics and notifications of real jobs, with a real webhook and a real Prometheus."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path
from urllib.parse import quote

import pytest
import yaml

from perdure.worker_runtime.agent.processes.held_port import HeldPort

from ...controller.webhook import SECRET, webhook
from ...tree import ROOT
from ..harness import processes_with

pytestmark = pytest.mark.fault

EXAMPLES = ROOT / "examples" / "monitoring"

TRAINER = """
def fault(round, step):
    if round.index == 0 and round.rank == 1 and has_flag("raise"):
        raise ValueError("<!channel> boom")
    while step > 20 and has_flag("stall"):
        if has_flag("fail"):
            os._exit(17)
        time.sleep(0.05)
run(fault)
"""


def get(target, path):
    """Return the JSON at `path`, or None while the server is not ready."""
    with contextlib.suppress(OSError), contextlib.closing(http.client.HTTPConnection(target, timeout=30)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return json.load(response) if response.status == 200 else None


def targets(job):
    path = job.run_dir / "prometheus-targets.json"
    return [group["targets"][0] for group in json.loads(path.read_text())] if path.exists() else []


def command_lines(job):
    lines = {}
    for pid, _ in processes_with(job.mark):
        with contextlib.suppress(OSError):
            lines[pid] = Path(f"/proc/{pid}/cmdline").read_text()
    return lines


def test_metrics_and_notifications_survive_faults_of_every_process(launch):
    with (
        webhook() as hook,
        contextlib.closing(HeldPort()) as held,  # no other test may get the port while no exporter listens
        socket.create_server(("127.0.0.1", held.number)) as busy,
    ):
        port, env = busy.getsockname()[1], {"HOOK": hook.url, "no_proxy": "*"}
        options = {"notify_webhook": "env:HOOK", "notify_interval": 0.1, "metrics_port": port, "takeover_timeout": 2}
        job = launch(TRAINER, nproc=1, nodes=("n0", "n1"), env=env, **options)
        job.wait_log("exporter", f"cannot serve metrics on 127.0.0.1 port {port}")
        busy.close()
        (target,) = job.wait_for(lambda: targets(job), "the metrics server")
        assert target == f"127.0.0.1:{port}"

        def status():
            return get(target, "/status.json") or {}

        job.wait_for(lambda: "started" in hook.events(), "the first notification")
        (exporter,) = (pid for pid, line in command_lines(job).items() if "exporter" in line)
        os.kill(exporter, signal.SIGSTOP)
        with socket.create_connection(("127.0.0.1", port)):
            job.set_flag("raise")
            job.wait_log("recovered")  # neither a frozen exporter nor its client delays the restart
        os.kill(exporter, signal.SIGCONT)
        job.wait_for(lambda: "incident" in hook.events(), "the notification of the incident")
        assert "rank 1 on n1: ValueError: &lt;!channel&gt; boom" in "".join(each["text"] for each in hook.messages)

        os.kill(exporter, signal.SIGKILL)
        job.wait_log("exporter", "exited with code -9")
        job.wait_for(lambda: status().get("incident_count") == 1, "a new exporter")
        (exporter,) = (pid for pid, line in command_lines(job).items() if "exporter" in line)

        job.controller.kill()
        job.controller.wait()
        job.controller = None
        job.wait_for(lambda: "failover" in hook.events(), "the notification of the failover")
        job.wait_for(lambda: exporter not in command_lines(job), "the exit of the old exporter")
        job.wait_for(lambda: status().get("health") == "healthy", "the metrics of the new controller")
        assert SECRET not in "".join(command_lines(job).values())
        assert job.finish() == 0
    events = [event for event in hook.events() if event not in ("unresponsive", "healthy", "degraded")]
    assert events == ["started", "incident", "failover", "completed"]
    assert (targets(job), job.log()[-1]["event"]) == ([], "ended")
    assert [path for path in job.folder.rglob("*") if path.is_file() and SECRET.encode() in path.read_bytes()] == []


def test_a_job_does_not_start_with_a_webhook_that_has_no_url(launch):
    job = launch(nproc=1, notify_webhook="env:NO_SUCH_VARIABLE")
    assert job.wait_end() == 78
    assert "the variable NO_SUCH_VARIABLE is unset or empty" in job.output()


@contextlib.contextmanager
def prometheus(folder, run_dir):
    """Run Prometheus with the example's configuration and rules, at short intervals. Yield its address."""
    config = yaml.safe_load((EXAMPLES / "prometheus.yml").read_text().replace("15s", "500ms"))
    config["rule_files"] = [str(EXAMPLES / name) for name in config["rule_files"]]
    config["scrape_configs"][0]["file_sd_configs"][0]["files"] = [str(run_dir / "prometheus-targets.json")]
    (folder / "prometheus.yml").write_text(yaml.dump(config))
    command = ["prometheus", f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/data"]
    log = folder / "prometheus.log"
    with (
        log.open("w") as output,
        subprocess.Popen([*command, "--web.listen-address=127.0.0.1:0"], stderr=output) as run,
    ):
        try:
            yield lambda: re.search(r'msg="Listening on" address=(\S+)', log.read_text())
        finally:
            run.kill()


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs Prometheus")
def test_a_stalled_job_fires_an_alert_and_so_does_its_failure(launch, tmp_path):
    with webhook(status=None) as stuck:
        options = {"notify_webhook": "env:HOOK", "notify_command": "cat >>notified", "notify_on": "stalled,failed"}
        options |= {"soft_timeout": 300, "hard_timeout": 310, "barrier_timeout": 400, "metrics_port": 0}
        job = launch(TRAINER, nproc=1, env={"HOOK": stuck.url, "no_proxy": "*"}, **options)
        job.set_flag("stall")
        with prometheus(tmp_path, job.run_dir) as listening:
            address = job.wait_for(listening, "Prometheus")[1]

            def firing():
                alerts = (get(address, "/api/v1/alerts") or {"data": {"alerts": []}})["data"]["alerts"]
                return {each["labels"]["alertname"]: each for each in alerts if each["state"] == "firing"}

            alerts = job.wait_for(firing, "an alert", 180)
            assert list(alerts) == ["PerdureJobStalled"]
            assert alerts["PerdureJobStalled"]["labels"]["perdure_job"] == f"faults-{job.mark}"

            # A scrape that times out marks all series as stale, so query just after the last successful one.
            samples = get(address, "/api/v1/query?query=" + quote("perdure_health[5m]"))["data"]["result"][0]["values"]
            path = f"/api/v1/query?time={samples[-1][0] + 0.001:.3f}&query="
            empty = set()
            for panel in json.loads((EXAMPLES / "grafana-dashboard.json").read_text())["panels"]:
                queries = (quote(each["expr"].replace("$job", f"faults-{job.mark}")) for each in panel["targets"])
                if not any([get(address, path + query)["data"]["result"] for query in queries]):  # noqa: C419 - every query must be valid
                    empty.add(panel["title"].split()[0])
            assert empty <= {"Slowest", "Age", "Incidents", "Time"}  # this job has nothing to show in these panels

            job.wait_for(lambda: stuck.messages, "the request that gets no answer")
            job.set_flag("fail")
            assert job.wait_end() == 17
            deadline = time.monotonic() + 60
            while "PerdureJobFailed" not in firing() and time.monotonic() < deadline:
                time.sleep(0.2)
            assert firing()["PerdureJobFailed"]["annotations"]["summary"].endswith("failed with exit code 17.")
    notified = [json.loads(line) for line in (job.folder / "notified").read_text().splitlines()]
    assert [[event["event"] for event in each["events"]] for each in notified] == [["stalled"], ["failed"]]
    assert "notify_webhook: the last notification was not delivered in time" in job.output()
