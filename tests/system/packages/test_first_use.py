"""Follows docs/install.md on a minimal Debian that has only the files of the release: no Rust, no compiler, no checkout and no network.

Run deploy/release first. Needs root, Docker and debootstrap. The suite `kubernetes` tries the chart.
"""

import os
import platform
import re
import shutil

import pytest

from testkit import DIST, ROOT, block, follow_console, refuses_a_late_write, run

IMAGE = "leasehold-tests-debian"
# The languages bring their own runtimes. Only Python is in the image.
RUNTIMES = {"java": "target/java", "node": "target/oldest-node", "go": "target/go"}
# Each program writes under two successive leases, and then with the first one's token.
PROGRAMS = {
    "late.py": """
from leasehold_client import Client, LeaseLost, Store
client, store, grants = Client(), Store(), []
for value in "first", "second":
    with client.acquire("job") as lease:
        store.fenced(lease).put("key", value)
        grants.append(lease.grant())
try:
    store.fenced(grants[0]).put("key", "late")
except LeaseLost as error:
    print("refused:", error)
""",
    "Late.java": """
import java.util.ArrayList;
import leasehold.client.*;
public class Late {
  public static void main(String[] arguments) {
    try (var client = Leasehold.fromEnv(); var store = Store.fromEnv()) {
      var grants = new ArrayList<Grant>();
      for (String value : new String[] {"first", "second"}) {
        client.request("job").run(lease -> { store.fenced(lease).put("key", value); grants.add(lease.grant()); });
      }
      store.fenced(grants.get(0)).put("key", "late");
    } catch (LeaseLostException error) {
      System.out.println("refused: " + error.getMessage());
    }
  }
}
""",
    "late.mjs": """
import { Client, Store } from "leasehold-client";
const [client, store, grants] = [new Client(), new Store(), []];
for (const value of ["first", "second"]) {
  await client.run("job", {}, async (lease) => grants.push(lease.grant()) && (await store.fenced(lease).put("key", value)));
}
await store.fenced(grants[0]).put("key", "late").catch((error) => console.log("refused:", error.message));
""",
    "late.go": f"""
package main
import ("context"; "fmt"; leasehold "{(ROOT / "clients/go/go.mod").read_text().split()[1]}")
func main() {{
	client, _ := leasehold.New(leasehold.Config{{}})
	store, _ := leasehold.NewStore(leasehold.Config{{}})
	var grants []leasehold.Grant
	for _, value := range []string{{"first", "second"}} {{
		client.Do(context.Background(), "job", leasehold.Options{{}}, func(ctx context.Context, lease *leasehold.Lease) error {{
			grants = append(grants, lease.Grant())
			_, err := store.Fenced(lease).Put(ctx, "key", []byte(value))
			return err
		}})
	}}
	old, _ := store.FencedBy(grants[0])
	_, err := old.Put(context.Background(), "key", []byte("late"))
	fmt.Println("refused:", err)
}}
""",
}


def guide(words):
    return block("install.md", words, "sh")


@pytest.fixture(scope="module", autouse=True)
def image(module_directory):
    if not run("docker", "images", "--quiet", IMAGE):
        system = platform.freedesktop_os_release()
        options = ["--variant=minbase", "--include=python3-venv", "--components=main" + (",universe" if system["ID"] == "ubuntu" else "")]
        run("debootstrap", *options, system["VERSION_CODENAME"], module_directory / "system")
        run("bash", "-o", "pipefail", "-c", f'tar -c -C "$0" . | docker import - {IMAGE}', module_directory / "system")


@pytest.fixture
def container(directory):
    """Returns a function that runs the commands `install` in a new container, and then a script under `leasehold dev`."""
    home = shutil.copytree(DIST, directory / "home")
    for name, text in PROGRAMS.items():
        (home / name).write_text(text)
    # A published release also has the files of other architectures.
    for name in "leasehold_0_s390x.deb", "leasehold-0-linux-s390x.tar.gz", "leasehold_cli-0-py3-none-linux_s390x.whl":
        (home / name).touch()
    shutil.copy("/usr/share/java/gson.jar", home)
    os.chmod(home, 0o777)

    def shell(install, script, user="1000", runtime=None):
        options = ["--rm", "--network=none", f"--user={user}", f"--volume={home}:/home/user", "--workdir=/home/user", "--env=HOME=/home/user"]
        if runtime:
            options += [f"--volume={ROOT / RUNTIMES[runtime]}:/opt/runtime:ro", "--env=PATH=/opt/runtime/bin:/usr/bin"]
        commands = f'{{ ! command -v cargo cc leasehold || exit 1\n{guide("sha256sum")}{install}\n}} >&2\nleasehold dev -- bash -c "$0"'
        return run("docker", "run", *options, IMAGE, "bash", "-ec", commands, script)

    return shell


def test_the_tutorial_works_with_the_archive(container):
    follow_console("tutorial.md", lambda script: container(guide("-linux-"), script))


def test_the_deb_refuses_a_late_write(container):
    refuses_a_late_write(lambda script: container(guide("apt install"), script, user="0"))


@pytest.mark.parametrize(
    ("runtime", "install", "command"),
    [
        (None, "pip install", "python late.py"),
        ("java", None, 'java -classpath "$(echo leasehold-client-*[0-9].jar):gson.jar" Late.java'),
        ("node", "npm install", "node late.mjs"),
        ("go", "go mod edit", "go run late.go"),
    ],
    ids=["python", "java", "node", "go"],
)
def test_a_library_refuses_a_late_write(container, runtime, install, command):
    # Python's users get the CLI from its wheel.
    steps = (guide("-linux-") if runtime else "") + ("go mod init late\n" if runtime == "go" else "") + (guide(install) if install else "")
    output = container(steps, f"{command} && leasehold data get job key", runtime=runtime)
    assert re.fullmatch(r"refused: .*(stale|store refused its token).*\nsecond", output), output


def test_the_wheels_start_a_test_cluster_without_activating_the_virtualenv(container):
    program = "import leasehold_client.testing as it\nwith it.Cluster() as cluster: print(cluster.take_over('a').resource)"
    assert container(guide("pip install"), f'env --ignore-environment venv/bin/python -c "{program}"') == "a\n"


def test_the_image_and_the_compose_file_refuse_a_late_write(directory):
    shutil.copytree(DIST, directory, dirs_exist_ok=True)
    (directory / "cli-plugins").mkdir()
    (directory / "cli-plugins/docker-compose").symlink_to(ROOT / "target/tools/bin/docker-compose")
    # Without published ports, because they may be in use.
    services = "".join(f"  {name}: {{ports: !reset []}}\n" for name in ("lease-1", "lease-2", "lease-3", "store", "ui"))
    (directory / "docker-compose.override.yml").write_text(f"services:\n{services}")
    place = {"cwd": directory, "env": os.environ | {"DOCKER_CONFIG": str(directory), "COMPOSE_PROJECT_NAME": f"leasehold-first-use-{os.getpid()}"}}
    try:
        refuses_a_late_write(lambda script: run("bash", "-c", guide("docker compose") + script, input="", **place))
    finally:
        run("docker", "compose", "down", "--volumes", **place)
