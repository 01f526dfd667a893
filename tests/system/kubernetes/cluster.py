"""A real Kubernetes with one machine, in namespaces of its own. All its processes, mounts and files end with the script.

It has no storage provisioner, and does not enforce NetworkPolicies.
"""

import hashlib
import io
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from testkit import ROOT, Failure, Process, attempt, run, temporary_directory, wait_for

IP = "10.99.0.1"
IMAGE = "leasehold:local"
TOOLS = ROOT / "target" / "kubernetes" / "bin"
SIGNALS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
# The kubelet would change these sysctls for the whole machine.
SYSCTLS = ["vm/overcommit_memory", "vm/panic_on_oom", "kernel/panic", "kernel/panic_on_oops", "kernel/keys/root_maxkeys", "kernel/keys/root_maxbytes"]
CONTROLLERS = [
    "statefulset",
    "deployment",
    "replicaset",
    "job",
    "cronjob",
    "endpoint",
    "endpointslice",
    "serviceaccount",
    "garbagecollector",
    "disruption",
    "persistentvolume-binder",
    "pvc-protection",
    "pv-protection",
    "namespace",
    "nodelifecycle",
    "root-ca-cert-publisher",
]


def enter_namespaces():
    """Runs this script again in new namespaces, and exits with its status. Inside the namespaces, returns a directory with the image."""
    if directory := os.environ.get("KUBERNETES_TEST_DIRECTORY"):
        return Path(directory)
    os.environ["PATH"] = f"{TOOLS}:{os.environ['PATH']}:/usr/sbin"
    needed = ["kubelet", "kube-apiserver", "kubectl", "helm", "etcd", "coredns", "containerd", "busybox", "nft", "/usr/lib/cni/bridge"]
    if missing := [program for program in needed if not shutil.which(program)]:
        raise Failure(f"{', '.join(missing)} not found; `tests/run.py --prepare kubernetes` installs them")
    if os.getuid():
        raise Failure("this test needs root")
    for number in SIGNALS:
        signal.signal(number, exit_on_first_signal)
    with temporary_directory() as directory:
        if attempt("docker", "save", "--output", directory / "leasehold.tar", IMAGE).returncode:
            raise Failure(f"Docker has no image {IMAGE}; run deploy/build-image.sh")
        # The cgroups of the containers are the only thing that outlives the namespaces.
        earlier = {path for path in cgroups() if path.name != "k8s.io" or any(path.glob("*/"))}
        try:
            namespaces = ["--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--mount-proc", "--kill-child"]
            # The shell runs as PID 1, because PID 1 must reap containerd's orphans.
            command = ["unshare", *namespaces, "sh", "-c", '"$@"; exit', "sh", sys.executable, *sys.argv]
            variables = os.environ | {"KUBERNETES_TEST_DIRECTORY": str(directory)}
            sys.exit(subprocess.run(["setpriv", "--pdeathsig=KILL", *command], env=variables, check=False).returncode)
        finally:
            with suppress(Failure):
                wait_for(lambda: remove_empty(cgroups() - earlier), "the end of the containers", timeout=10, pause=0.2)


def exit_on_first_signal(number, _):
    """Ignores further signals, because they would interrupt the clean-up."""
    for other in SIGNALS:
        signal.signal(other, signal.SIG_IGN)
    sys.exit(128 + number)


def cgroups():
    return {path for pattern in ("k8s.io", "*/k8s.io", "k8s.io/*/", "*/k8s.io/*/") for path in Path("/sys/fs/cgroup").glob(pattern)}


def remove_empty(paths):
    for path in sorted(paths, reverse=True):
        with suppress(OSError):
            path.rmdir()
    return not any(path.exists() for path in paths)


def archive(files):
    """A tar file with these executable files."""
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return data.getvalue()


def file_of_image(path, name):
    with tarfile.open(path) as image:
        for layer in json.load(image.extractfile("manifest.json"))[0]["Layers"]:
            with tarfile.open(fileobj=image.extractfile(layer)) as files, suppress(KeyError):
                return files.extractfile(name).read()
    raise Failure(f"the image has no {name}")


def kubectl(*arguments, **options):
    return run("kubectl", *arguments, **options)


def create(*objects):
    kubectl("create", "--filename=-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def define_kinds(group, *kinds):
    """Defines custom resources that accept any fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in kinds:
        plural = f"{kind.lower()}s"
        spec = {
            "group": group,
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        create({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{plural}.{group}"}, "spec": spec})
        kubectl("wait", "--for=condition=Established", f"crd/{plural}.{group}")


class Kubernetes:
    """Starts the cluster. Afterwards this process reaches Services by their names, and has the image's `leasehold` in its PATH."""

    def __init__(self, outside):
        self.directory, self.volumes = outside / "node", 0
        self.directory.mkdir()
        run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", self.directory)
        self.isolate()
        self.configure()
        self.write("bin/leasehold", file_of_image(outside / "leasehold.tar", "usr/bin/leasehold")).chmod(0o755)
        os.environ["PATH"] = f"{self.directory / 'bin'}:{os.environ['PATH']}"
        self.processes = []
        self.start("etcd")
        self.start("containerd", "--config=containerd.toml")
        self.start_restartable(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--cert-dir=certs",
            f"--advertise-address={IP}",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            "--service-account-key-file=sa.pub",
            "--service-account-signing-key-file=sa.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-cluster-ip-range=10.98.0.0/16",
            "--kubelet-preferred-address-types=InternalIP",
        )
        self.wait_for("ctr", "version")
        run("ctr", "--namespace=k8s.io", "images", "import", outside / "leasehold.tar")
        run("ctr", "--namespace=k8s.io", "images", "tag", f"docker.io/library/{IMAGE}", "docker.io/library/leasehold:next")
        self.add_image("pause:1", {}, "busybox", "sleep", "infinity")
        self.add_image("busybox:1", {f"bin/{name}": Path(shutil.which("busybox")).read_bytes() for name in ("sleep", "ls", "cat")})
        self.wait_for("kubectl", "get", "--raw=/readyz")
        config = f"--kubeconfig={os.environ['KUBECONFIG']}"
        self.start(
            "kube-controller-manager", config, "--leader-elect=false", "--root-ca-file=certs/apiserver.crt", f"--controllers={','.join(CONTROLLERS)}"
        )
        self.start("kube-scheduler", config, "--leader-elect=false")
        self.start("kube-proxy", config, "--proxy-mode=nftables", "--conntrack-max-per-core=0", "--oom-score-adj=0")
        self.start_restartable("kubelet", config, "--config=kubelet.json", f"--node-ip={IP}")
        self.start("coredns")
        # As in most clouds, a PersistentVolumeClaim is bound only when a pod uses it.
        create(
            {
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "provisioner": "kubernetes.io/no-provisioner",
                "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
                "volumeBindingMode": "WaitForFirstConsumer",
            }
        )
        self.wait_for("kubectl", "wait", "--for=condition=Ready", "node/node")
        self.wait_for("getent", "hosts", "kubernetes.default.svc")

    def write(self, name, content):
        path = self.directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        content = json.dumps(content) if isinstance(content, dict) else content
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    def start(self, *command):
        self.processes.append(Process(self.directory, command[0], command, cwd=self.directory))

    def start_restartable(self, *command: str) -> None:
        """A shell starts the program again after `stopped`, because a process that a test starts would end with that test."""
        script = """while :; do
            "$0" "$@" & echo $! > "$0.pid"; wait
            [ -e "$0.stop" ] || exit 1
            rm "$0.pid"; while [ -e "$0.stop" ]; do sleep 0.2; done
        done"""
        self.processes.append(Process(self.directory, command[0], ["sh", "-c", script, *command], cwd=self.directory))

    @contextmanager
    def stopped(self, program: str) -> Iterator[None]:
        """Kills the API server or the kubelet, and starts it again after the block."""
        marker, pid = self.write(f"{program}.stop", ""), self.directory / f"{program}.pid"
        try:
            os.kill(int(pid.read_text()), signal.SIGKILL)
            wait_for(lambda: not pid.exists(), f"the end of {program}")
            yield
        finally:
            marker.unlink()
            wait_for(pid.exists, f"the start of {program}", *self.processes)
            self.wait_for("kubectl", "get", "--raw=/readyz")
            self.wait_for("kubectl", "get", "--raw=/api/v1/nodes/node/proxy/healthz")

    def set_signing_keys(self, *keys: str) -> None:
        """After its next start, the API server signs tokens with the first of these private keys, and accepts all of them."""
        self.write("sa.key", keys[0])
        self.write("sa.pub", "".join(run("openssl", "pkey", "-pubout", input=key) for key in keys))

    def wait_for(self, *command):
        wait_for(lambda: attempt(*command).returncode == 0, " ".join(command), *self.processes, pause=0.5)

    def isolate(self):
        socket.sethostname("node")
        run("mount", "--make-rshared", "/")
        files = {f"/proc/sys/{name}": Path("/proc/sys", name).read_text() for name in SYSCTLS}
        for path, text in (files | {"/etc/resolv.conf": f"nameserver {IP}\nsearch cluster.local\noptions ndots:5\n"}).items():
            run("mount", "--bind", self.write(Path(path).name, text), path)
        for path in "/run", "/var/lib", "/var/log":
            run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", path)
        run("ip", "-batch", "-", input=f"link set lo up\nlink add cni0 up type bridge\naddr add {IP}/24 dev cni0\nroute add default dev cni0\n")

    def configure(self):
        for name in list(os.environ):
            if name.lower().endswith("_proxy") or name.startswith(("LEASEHOLD_", "HELM_", "KUBERNETES_SERVICE")):
                del os.environ[name]
        os.environ["HOME"] = str(self.directory)
        os.environ["KUBECONFIG"] = str(
            self.write(
                "config",
                {
                    "kind": "Config",
                    "apiVersion": "v1",
                    "current-context": "test",
                    "users": [{"name": "test", "user": {"token": "secret"}}],
                    "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                    "clusters": [{"name": "test", "cluster": {"server": f"https://{IP}:6443", "insecure-skip-tls-verify": True}}],
                },
            )
        )
        os.chmod(os.environ["KUBECONFIG"], 0o600)
        self.write("tokens", "secret,admin,1,system:masters\n")
        self.set_signing_keys(run("openssl", "genrsa"))
        self.write(
            "cni/pods.conflist",
            {
                "cniVersion": "1.0.0",
                "name": "pods",
                "plugins": [
                    {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": {"type": "host-local", "subnet": f"{IP[:-1]}0/24"}}
                ],
            },
        )
        self.write(
            "containerd.toml",
            f"""version = 2
            disabled_plugins = ['io.containerd.internal.v1.opt']
            [plugins.'io.containerd.grpc.v1.cri']
            sandbox_image = 'pause:1'
            restrict_oom_score_adj = true
            cni = {{bin_dir = '/usr/lib/cni', conf_dir = '{self.directory}/cni'}}""",
        )
        self.write(
            "kubelet.json",
            {
                "kind": "KubeletConfiguration",
                "apiVersion": "kubelet.config.k8s.io/v1beta1",
                "cgroupsPerQOS": False,
                "enforceNodeAllocatable": [],
                "oomScoreAdj": 0,
                "failSwapOn": False,
                "evictionHard": {"nodefs.available": "1%"},
                "imageGCHighThresholdPercent": 100,
                "volumePluginDir": "/var/lib/kubelet/volume-plugins",
                "clusterDNS": [IP],
                "clusterDomain": "cluster.local",
                "resolvConf": "",
                "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
                "authorization": {"mode": "AlwaysAllow"},
            },
        )
        # Most clusters cache names for 30 s.
        self.write("Corefile", ". {\nkubernetes cluster.local {\nkubeconfig config test\nttl 30\n}\ncache 30\n}")

    def add_image(self, name, files, *entrypoint):
        """Builds an image of busybox and these files."""
        layer = archive({"bin/busybox": Path(shutil.which("busybox")).read_bytes()} | files)
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "os": "linux",
            "config": {"Entrypoint": entrypoint, "Env": ["PATH=/bin:/usr/bin"], "User": "65532"},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
        }
        manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
        image = archive({"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()})
        run("ctr", "--namespace=k8s.io", "images", "import", self.write("image.tar", image))

    def add_volumes(self, count):
        """Creates single-use volumes. Like a new disk, each belongs to root and has a directory lost+found."""
        names = [f"volume-{number}" for number in range(self.volumes, self.volumes + count)]
        self.volumes += count
        for name in names:
            (self.directory / name / "lost+found").mkdir(parents=True, mode=0o700)
        here = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}]}
        create(
            *(
                {
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": name},
                    "spec": {
                        "capacity": {"storage": "100Gi"},
                        "accessModes": ["ReadWriteOnce"],
                        "local": {"path": str(self.directory / name)},
                        "storageClassName": "local",
                        "nodeAffinity": {"required": here},
                    },
                }
                for name in names
            )
        )
