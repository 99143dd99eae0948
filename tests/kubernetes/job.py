"""The shipped manifest on the cluster of run.py, with a harness's project as its volume."""

import json
import secrets
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import yaml

from ciuic.formats.layout import Root
from ciuic.system.process_tree import environment_of, read_table, send
from tests.harness.run import Run
from tests.kubernetes.run import CHECKOUT, IMAGE, NODE_ADDRESS
from tests.storage import CREDENTIALS, Proxy
from tests.waiting import wait_for

MANIFEST = CHECKOUT / "configs" / "kubernetes-job.yaml"
INDEX = "batch.kubernetes.io/job-completion-index"


def with_node_files(pod: dict) -> None:
    """Stands in for an image with ciuic and torch."""
    (container,) = pod["containers"]
    container["image"] = IMAGE
    variables = {"PATH": f"{sys.prefix}/bin:/usr/bin:/usr/sbin", "OMP_NUM_THREADS": "1"}
    container.setdefault("env", []).extend(
        {"name": name, "value": value} for name, value in variables.items()
    )
    for number, path in enumerate(
        sorted({"/usr", "/etc/ssl/certs", sys.base_prefix, sys.prefix, str(CHECKOUT)})
    ):
        pod["volumes"].append({"name": f"node-{number}", "hostPath": {"path": path}})
        container["volumeMounts"].append({"name": f"node-{number}", "mountPath": path, "readOnly": True})


class Job(ExitStack):
    """In a namespace of its own. Only the image, the size of a pod and one setting differ from the manifest."""

    def __init__(self, harness):
        super().__init__()
        self.harness, self.namespace = harness, f"test-{secrets.token_hex(3)}"
        self.manifest = yaml.safe_load(MANIFEST.read_text().replace("nproc_per_node=8", "nproc_per_node=1"))
        self.template = self.manifest["spec"]["template"]
        (self.container,) = self.template["spec"]["containers"]
        self.container["command"].append("--set=monitor.hang_floor_s=300")  # a wait at a gate is no stall
        self.container["resources"]["requests"].update(cpu="10m", memory="64Mi")
        with_node_files(self.template["spec"])
        self.run = Run(harness, Root(path=harness.project / "runs").run("sft"))
        self.kubectl("create", "namespace", self.namespace)
        self.callback(self._remove)
        self._provide_volume(harness.project)
        webhook = f"{self.exposed(harness.bot.url)}/cgi-bin/webhook/send?key={harness.bot.key}"
        self._create("Secret", "ciuic", stringData={"CIUIC_WECOM_KEY": webhook, **CREDENTIALS})
        gpus = {"status": {"capacity": {"nvidia.com/gpu": "64"}}}  # only a number for the scheduler
        self.kubectl("patch", "node", "node", "--subresource=status", "--patch", json.dumps(gpus))

    def kubectl(self, *arguments, stdin="", check=True) -> str:
        command = ["kubectl", "--namespace", self.namespace, *arguments]
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False, timeout=300)
        assert not (check and done.returncode), done.stdout + done.stderr
        return done.stdout

    def exposed(self, url: str) -> str:
        """Where pods reach a server on the node's loopback."""
        return self.enter_context(closing(Proxy(target=url, address=NODE_ADDRESS))).endpoint

    def set(self, *settings: str) -> None:
        self.container["args"][:0] = [f"--set={item}" for item in settings]

    def apply(self) -> None:
        """In place of an earlier Job."""
        self.kubectl("replace", "--force", "--cascade=foreground", "-f-", stdin=json.dumps(self.manifest))

    def pods(self, *selection: str) -> list[dict]:
        return json.loads(self.kubectl("get", "pods", "-o=json", *selection))["items"]

    def pod(self, index: int) -> str:
        selection = f"-l={INDEX}={index}", "--field-selector=status.phase=Running"
        (found,) = self.wait(lambda: self.pods(*selection), f"pod {index}")
        return found["metadata"]["name"]

    def exit_codes(self) -> list[int]:
        states = (item["state"] for pod in self.pods() for item in pod["status"]["containerStatuses"])
        return sorted(state["terminated"]["exitCode"] for state in states if "terminated" in state)

    def kill_rank(self, gate, rank: int) -> None:
        pid = [item.pid for item in gate.arrived() if item.rank == rank][-1]
        self.kubectl("exec", self.pod(rank), "--", "sh", "-c", f"kill -KILL {pid}")

    def kill_container(self, index: int) -> None:
        host = f"sft-{index}"
        inside = (item for pid, item in read_table().items() if environment_of(pid).get("HOSTNAME") == host)
        send(min(inside, key=lambda item: (item.started, item.pid)), signal.SIGKILL)

    def evict(self, index: int) -> None:
        """As `kubectl drain` does."""
        name = self.pod(index)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/{self.namespace}/pods/{name}/eviction"
        self.kubectl("create", "--raw", path, "-f-", stdin=json.dumps(eviction))

    def status(self) -> dict:
        return json.loads(self.kubectl("get", "job", "sft", "-o=json"))["status"]

    def ending(self) -> str:
        """Why the Job has ended; empty before that."""
        ends = (
            item for item in self.status().get("conditions", ()) if item["type"] in {"Complete", "Failed"}
        )
        return next((f"{item['type']}: {item['message']}" for item in ends), "")

    def wait(self, condition, what: str):
        """Fails at once if the Job ends first."""

        def check():
            ended, found = self.ending(), condition()
            assert found or not ended, f"without {what}: {ended}"
            return found

        return wait_for(check, 300, what, 0.5)

    def reach(self, gate, ranks=2) -> None:
        self.wait(lambda: gate.arrivals() >= ranks, str(gate))

    def result(self) -> str:
        return self.wait(self.ending, "the end of the Job")

    def _create(self, kind: str, name: str, **fields) -> None:
        value = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "-f-", stdin=json.dumps(value))

    def _provide_volume(self, folder: Path) -> None:
        size, shared = (
            {"storage": "1Gi"},
            {"accessModes": ["ReadWriteMany"], "storageClassName": self.namespace},
        )
        volume = {"capacity": size, "hostPath": {"path": str(folder)}}
        self._create("PersistentVolume", self.namespace, spec=shared | volume)
        self._create("PersistentVolumeClaim", "project", spec=shared | {"resources": {"requests": size}})

    def _remove(self) -> None:
        """pytest shows the output if the test has failed."""
        print(self.kubectl("get", "events,pods"), self.run.describe())
        print(self.kubectl("logs", f"-l={INDEX}", "--prefix", "--tail=60", "--ignore-errors", check=False))
        print(*self.harness.bot.texts(), sep="\n\n")
        self.kubectl("delete", "jobs,pods", "--all", "--cascade=orphan", "--grace-period=1", "--timeout=60s")
