"""Drives the lab's cluster, and does the work of the provisioner, the resizer and the snapshotter, which the lab lacks."""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1] / "lib"))
from harness import Failure, Harness, log

HERE = Path(__file__).resolve().parent
MIB = 1 << 20
# Only a hang takes so long, even on an emulated node of a busy machine.
TIMEOUT_SECONDS = 900
MODES = {"ReadWriteOnce": "SINGLE_NODE_WRITER", "ReadWriteMany": "MULTI_NODE_MULTI_WRITER", "ReadOnlyMany": "MULTI_NODE_READER_ONLY"}


def run(*words: str | Path, text: str = "") -> str:
    shown = " ".join(map(str, words))
    try:
        result = subprocess.run(words, input=text, check=False, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired as error:
        raise Failure(f"{shown} hangs") from error
    if result.returncode != 0:
        raise Failure(f"{shown}: {result.stdout}{result.stderr}")
    return result.stdout


def csnap(*words: str) -> Any:
    return json.loads(run("csnap", "--json", *words))


def get(*words: str) -> Any:
    return json.loads(run("kubectl", "get", "--output=json", *words))


def create(kind: str, name: str, spec: object) -> None:
    metadata = {"name": name, "labels": {"app": "verifier"}}
    run("kubectl", "create", "--filename=-", text=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec}))


def patch(name: str, change: object, *options: str) -> None:
    run("kubectl", "patch", name, "--type=merge", "--patch", json.dumps(change), *options)


@dataclass
class Volume:
    """`kind` is ext4, xfs or raw. Pods have the volume at /NAME."""

    name: str
    kind: str
    mode: str = "ReadWriteOnce"
    handle: str = ""

    def capability(self) -> object:
        access: dict[str, object] = {"block": {}} if self.kind == "raw" else {"mount": {"fsType": self.kind}}
        return access | {"accessMode": {"mode": MODES[self.mode]}}

    def used_bytes(self) -> int:
        return int(csnap("volume", "show", self.handle)["used_bytes"])


class Kubernetes:
    def __init__(self, harness: Harness) -> None:
        self.harness = harness

    def wait_until(self, what: str, holds: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not holds():
            if time.monotonic() > deadline:
                raise Failure(f"waited {TIMEOUT_SECONDS} s in vain until {what}")
            self.harness.pause(2)

    def install_chart(self) -> None:
        run("helm", "upgrade", "--install", "csnap", HERE.parents[1] / "platforms/kubernetes/chart", "--values", HERE / "values.yaml",
            "--namespace=csnap", "--create-namespace")
        self.wait_for_driver()

    def driver_pods(self, role: str) -> Any:
        return get("pods", "--namespace=csnap", f"--selector=app.kubernetes.io/component={role}")["items"]

    def wait_for_driver(self) -> None:
        def is_ready() -> bool:
            pods, nodes = self.driver_pods("node") + self.driver_pods("controller"), get("csinodes")["items"]
            for container in (container for pod in pods for container in pod["status"].get("containerStatuses", [])):
                if container["restartCount"]:
                    raise Failure(f"the container {container['name']} has crashed: {container['lastState']}")
            ready = [{"type": "Ready", "status": "True"}.items() <= it.items() for pod in pods for it in pod["status"].get("conditions", [])]
            return sum(ready) == len(nodes) + 2 and all(node["spec"]["drivers"] for node in nodes)

        self.wait_until("the driver runs, and is registered on every node", is_ready)
        self.wait_until("the controller listens", lambda: ":7100 " in run("on", self.driver_pods("controller")[0]["spec"]["nodeName"], "netstat -ltn"))

    def call(self, method: str, **request: object) -> Any:
        """Calls the driver in the chart's controller pod. Like a sidecar, it repeats a call that timed out, or whose volume a node still uses."""
        address, replies = self.driver_pods("controller")[0]["status"]["hostIP"], []

        def is_answered() -> bool:
            try:
                replies.append(run("grpcurl", "-plaintext", f"-connect-timeout={TIMEOUT_SECONDS}", "-import-path", os.environ["CSNAP_KUBERNETES"],
                                   "-proto=csi.proto", "-d", json.dumps(request), f"{address}:7100", f"csi.v1.Controller/{method}"))
            except Failure as failure:
                if not re.search("Code: Unavailable|is attached on node", str(failure)):
                    raise
                log(f"repeating {method}:{str(failure).partition('Message:')[2].rstrip()}")
            return bool(replies)

        self.wait_until(f"the controller answers {method}", is_answered)
        return json.loads(replies[0])

    def provision(self, volume: Volume, size: int, source: object = None) -> Volume:
        """Creates the volume, and a PV and a claim of its name."""
        name = volume.name
        metadata = {"csi.storage.k8s.io/pv/name": name, "csi.storage.k8s.io/pvc/name": name, "csi.storage.k8s.io/pvc/namespace": "default"}
        created = self.call("CreateVolume", name=name, capacityRange={"requiredBytes": size}, volumeCapabilities=[volume.capability()],
                            parameters=metadata, volumeContentSource=source)["volume"]
        volume.handle = created["volumeId"]
        common = {
            "accessModes": [volume.mode],
            "volumeMode": "Block" if volume.kind == "raw" else "Filesystem",
            "storageClassName": "csnap",
        }
        csi = {"driver": "csnap", "volumeHandle": volume.handle, "volumeAttributes": created.get("volumeContext"),
               "fsType": "" if volume.kind == "raw" else volume.kind}
        labels = [{"key": key, "operator": "In", "values": [value]} for key, value in created["accessibleTopology"][0]["segments"].items()]
        affinity = {"required": {"nodeSelectorTerms": [{"matchExpressions": labels}]}}
        create("PersistentVolume", name, {**common, "capacity": {"storage": created["capacityBytes"]}, "csi": csi, "nodeAffinity": affinity})
        create("PersistentVolumeClaim", name, {**common, "volumeName": name, "resources": {"requests": {"storage": size}}})
        self.wait_until(f"the claim {name} is bound", lambda: get(f"pvc/{name}")["status"]["phase"] == "Bound")
        return volume

    def expand(self, volume: Volume, size: int) -> None:
        claim, storage = f"pvc/{volume.name}", {"storage": size}
        patch(claim, {"spec": {"resources": {"requests": storage}}})
        grown = self.call("ControllerExpandVolume", volumeId=volume.handle, capacityRange={"requiredBytes": size}, volumeCapability=volume.capability())
        patch(f"pv/{volume.name}", {"spec": {"capacity": {"storage": grown["capacityBytes"]}}})
        pending = {"allocatedResources": storage, "allocatedResourceStatuses": {"storage": "NodeResizePending"}}
        patch(claim, {"status": pending if grown.get("nodeExpansionRequired") else {"capacity": storage}}, "--subresource=status")

    def delete(self, volume: Volume) -> None:
        """Waits until no node uses the volume."""
        run("kubectl", "delete", f"pvc/{volume.name}", f"pv/{volume.name}")
        self.call("DeleteVolume", volumeId=volume.handle)


class Pod:
    """An unprivileged pod that runs pods/verifier on `paths`. Once it has started, its exit fails the test."""

    def __init__(self, kube: Kubernetes, name: str, node: str, volumes: list[Volume], paths: list[str]) -> None:
        self.kube, self.name, self.paths = kube, name, paths
        container = {
            "name": "verifier",
            "image": "lab.invalid/tools:1",
            "command": ["verifier", *paths],
            "volumeMounts": [{"name": volume.name, "mountPath": f"/{volume.name}"} for volume in volumes if volume.kind != "raw"],
            "volumeDevices": [{"name": volume.name, "devicePath": f"/{volume.name}"} for volume in volumes if volume.kind == "raw"],
        }
        create("Pod", name, {
            "nodeName": node,
            "hostNetwork": True,
            "restartPolicy": "Never",
            "automountServiceAccountToken": False,
            # Only root can open a device here. Without one, the pod depends on the driver's fsGroupPolicy.
            "securityContext": {} if container["volumeDevices"] else {"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000},
            "containers": [container],
            "volumes": [{"name": volume.name, "persistentVolumeClaim": {"claimName": volume.name}} for volume in volumes],
        })

    def is_pending(self) -> bool:
        return bool(get(f"pod/{self.name}")["status"]["phase"] == "Pending")

    def starts(self) -> None:
        self.kube.wait_until(f"the pod {self.name} starts", lambda: not self.is_pending())
        self.kube.harness.spawn(self.name, ["kubectl", "logs", "--follow", self.name])
        self.writes()

    def counts(self, word: str) -> dict[str, int]:
        """The last count that the verifier has printed after `word`, for each path."""
        printed = dict(re.findall(rf"^{word} (\S+) (\d+)\n", self.kube.harness.output(self.name), re.MULTILINE))
        return {path: int(printed.get(path, 0)) for path in self.paths}

    def writes(self) -> None:
        """Waits for new records on every path. The log can lag, so one record would not prove it."""
        before = self.counts("synced")
        self.kube.wait_until(f"the pod {self.name} writes", lambda: all(count > before[path] + 3 for path, count in self.counts("synced").items()))

    def is_refused(self, volume: Volume, reason: str) -> str:
        """Waits until the kubelet reports an error of the driver that matches `reason`, and returns that report."""
        def reports() -> list[str]:
            if not self.is_pending():
                raise Failure(f"the pod {self.name} got the volume {volume.name}")
            events = get("events", f"--field-selector=involvedObject.name={self.name}")["items"]
            return [event["message"] for event in events if re.search(f'"{volume.name}".*rpc error.*{reason}', event["message"])]

        self.kube.wait_until(f"the pod {self.name} is refused {volume.name} with '{reason}'", reports)
        return reports()[0]

    def sh(self, script: str) -> str:
        return run("kubectl", "exec", self.name, "--", "sh", "-ec", script)

    def delete(self) -> None:
        if self.name in self.kube.harness.running:
            self.kube.harness.stop(self.name)
        run("kubectl", "delete", "pod", self.name)
