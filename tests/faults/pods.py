"""Runs the pods of the manifests in examples/kubernetes/, in place of a kubelet and Kubeflow's controller.

A pod has its own network, host name, pids and working directory, and its command is process 1. Pods share only the
persistent volume and a hosts file, which stands for the cluster's DNS. A replacement pod gets another IP address.
"""

import os
import re
import signal
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

import yaml

from .harness import DEADLINE_S, PERDURE
from .network import Network

EXAMPLES = Path(__file__).resolve().parents[2] / "examples" / "kubernetes"
INDEX_FIELD = "metadata.annotations['batch.kubernetes.io/job-completion-index']"
ENTER = """set -e; hostname "$1"; mount --bind "$2" /etc/hosts; mount -t tmpfs none "$(dirname "$4")"
mkdir "$4"; mount --bind "$3" "$4"; shift 4; exec "$@" """


@dataclass
class Workload:
    """An Indexed Job. `job` is its spec, and `domain` the name of its headless Service."""

    name: str
    domain: str
    nodes: int
    job: dict

    @property
    def pod(self):
        return self.job["template"]["spec"]

    @property
    def container(self):
        return self.pod["containers"][0]

    @property
    def final_codes(self):
        """The exit codes after which no pod is replaced."""
        rules = self.job["podFailurePolicy"]["rules"]
        return {code for rule in rules if rule["action"] == "FailJob" for code in rule["onExitCodes"]["values"]}


def load(manifest):
    objects = {each["kind"]: each for each in yaml.safe_load_all((EXAMPLES / manifest).read_text())}
    if "Job" in objects:
        job, service = objects["Job"], objects["Service"]["metadata"]["name"]
        assert job["spec"]["template"]["spec"]["subdomain"] == service
        return Workload(job["metadata"]["name"], service, job["spec"]["completions"], job["spec"])
    name, trainer = objects["TrainJob"]["metadata"]["name"], objects["TrainJob"]["spec"]["trainer"]
    (replicated,) = objects["TrainingRuntime"]["spec"]["template"]["spec"]["replicatedJobs"]
    found = Workload(f"{name}-{replicated['name']}-0", name, trainer["numNodes"], replicated["template"]["spec"])
    added = {
        "PET_NNODES": str(found.nodes),
        "PET_NPROC_PER_NODE": "auto",
        "PET_MASTER_ADDR": f"{found.name}-0.{name}",
        "PET_MASTER_PORT": "29500",
    }
    found.container["command"] = trainer["command"]
    found.container["env"] += [{"name": key, "value": value} for key, value in added.items()]
    found.container["env"].append({"name": "PET_NODE_RANK", "valueFrom": {"fieldRef": {"fieldPath": INDEX_FIELD}}})
    return found


class Pod:
    def __init__(self, command, env, folder):
        self.env, self.folder = env, folder
        with open(folder / "output", "wb") as output:
            self.process = subprocess.Popen(
                command, env=env, cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )

    @property
    def output(self):
        return (self.folder / "output").read_text(errors="replace")

    @property
    def pid(self):
        """The pod's process 1."""
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())

    def signal(self, number):
        os.kill(self.pid, number)

    def execute(self, *command):
        """Run a command in the pod, like `kubectl exec`."""
        enter = ["nsenter", f"--target={self.pid}", "--net", "--uts", "--mount", "--pid", "--wd"]
        return subprocess.run([*enter, *command], env=self.env, capture_output=True, text=True, timeout=DEADLINE_S)


class Cluster:
    def __init__(self, workload, folder, script, pods):
        """script: the image's train.py; pods: how many pods are started in total"""
        self.workload, self.folder, self._script = workload, folder, script
        self.volume, self._hosts = folder / "volume", folder / "hosts"
        self.volume.mkdir()
        self._keys = subprocess.run([PERDURE, "keys"], capture_output=True, text=True, check=True).stdout.strip()
        self._records = {}
        self.pods = []
        self._network = Network(*(f"p{number}" for number in range(pods)))

    def use_bucket(self, s3):
        """Replace the manifest's bucket by that of the `s3` fixture, whose endpoint each pod gets on its loopback."""
        container = self.workload.container
        container["command"] = [word.replace("s3://my-bucket", s3.url) for word in container["command"]]
        for name in self._network.names:
            s3.proxy.listen_in(f"/run/netns/{self._network.space(name)}")

    def start(self, index):
        workload, space = self.workload, f"p{len(self.pods)}"
        host, folder = f"{workload.name}-{index}", self.folder / space
        folder.mkdir()
        (folder / "train.py").write_text(self._script)
        self._records[index] = f"{self._network.address(space)} {host}.{workload.domain} {host}\n"
        self._hosts.write_text("".join(["127.0.0.1 localhost\n", *self._records.values()]))
        given = {each["name"]: self._value(each, index) for each in workload.container["env"]}
        command = [re.sub(r"\$\((\w+)\)", lambda found: given[found[1]], w) for w in workload.container["command"]]
        (disk,) = [each for each in workload.pod["volumes"] if each.get("emptyDir") != {"medium": "Memory"}]
        (mount,) = [each["mountPath"] for each in workload.container["volumeMounts"] if each["name"] == disk["name"]]
        volume = self.volume if "persistentVolumeClaim" in disk else folder / "disk"
        volume.mkdir(exist_ok=True)
        cpus = sorted(os.sched_getaffinity(0))  # one CPU per pod, so that `auto` means one rank
        isolate = ["taskset", "-c", str(cpus[index % len(cpus)]), *self._network.prefix(space)]
        isolate += ["unshare", "--uts", "--pid", "--mount-proc", "--kill-child"]
        enter = ["sh", "-c", ENTER, "sh", host, str(self._hosts), str(volume), mount]
        image = {
            name: value for name, value in os.environ.items() if not name.startswith(("PERDURE_", "SLURM", "PET_"))
        }
        image |= {"PATH": f"{PERDURE.parent}:{image['PATH']}", "TMPDIR": str(folder), "CUDA_VISIBLE_DEVICES": ""}
        image |= {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "FAULTS_FOLDER": str(self.folder)}
        self.pods.append(Pod([*isolate, *enter, *command], image | given, folder))
        return self.pods[-1]

    def _value(self, variable, index):
        source = variable.get("valueFrom", {})
        if "fieldRef" in source:
            assert source["fieldRef"]["fieldPath"] == INDEX_FIELD
            return str(index)
        return self._keys if "secretKeyRef" in source else variable["value"]

    def wait_for(self, condition, what):
        end = time.monotonic() + DEADLINE_S
        while not (found := condition()):
            is_over = all(pod.process.poll() is not None for pod in self.pods)
            if (is_over and not condition()) or time.monotonic() > end:
                outputs = "\n".join(f"--- {pod.folder.name}\n{pod.output[-5000:]}" for pod in self.pods)
                raise AssertionError(f"timed out waiting for {what}\n{outputs}")
            time.sleep(0.05)
        return found

    def wait_exit(self, pod):
        self.wait_for(lambda: pod.process.poll() is not None, f"the exit of pod {pod.folder.name}")
        return pod.process.returncode

    def remove(self):
        for pod in self.pods:
            pod.process.send_signal(signal.SIGKILL)  # the kernel then kills the pod's whole pid namespace
            pod.process.wait(DEADLINE_S)
        self._network.remove()
