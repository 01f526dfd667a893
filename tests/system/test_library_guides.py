"""Runs the guides for Java and Node as they are written, with the built jar and npm package.

Needs `tests/install java node postgresql`, `clients/java/test build` and `clients/node/test build`.
"""

import os
import re
import shutil
import signal
import sys

import pytest

from testkit import LEASEHOLD, ROOT, Cluster, Process, attempt, block, blocks, free_port, run, wait_for

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import Server, install

JAVA_GUIDE, NODE_GUIDE = "../clients/java/README.md", "../clients/node/README.md"
MAVEN, NODE = ROOT / "clients/java/test", ROOT / "target/node"
NODE_TOOLS = ROOT / "target/node-tools/bin"
# The versions of the plugins and of JUnit are those of the library's own build.
POM = (ROOT / "clients/java/pom.xml").read_text()


def save_examples(guide, language, directory_of):
    """Saves each example under the name in its first line."""
    for code in blocks(guide, language):
        if "org.springframework" in code or "jakarta.persistence" in code:
            continue  # tests/system/java/test_jdbc.py runs it.
        name = code.split()[1]
        directory_of(name).mkdir(parents=True, exist_ok=True)
        (directory_of(name) / name).write_text(code)


def short_example(language):
    return block("clients.md", "jobs/report", language)


@pytest.fixture(scope="module")
def java(module_directory):
    """Builds and tests the guide's examples in a Maven project. Returns a function from an example to its command."""
    project = module_directory / "java"
    save_examples(JAVA_GUIDE, "java", lambda name: project / "src" / ("test" if name.endswith("Test.java") else "main") / "java")
    prefix = "import java.time.Duration; import leasehold.client.*; class Short { void f(Leasehold client, Store store) {"
    (project / "src/main/java/Short.java").write_text(prefix + short_example("java") + "} }")
    for jar in ROOT.glob("clients/java/target/*.jar"):
        shutil.copy(jar, module_directory)
    shutil.rmtree(ROOT / "target/maven" / re.search("<groupId>(.*?)<", POM)[1].replace(".", "/") / "leasehold-client", ignore_errors=True)
    run(MAVEN, "maven", *block(JAVA_GUIDE, "install-file", "sh").split()[1:], cwd=module_directory)
    own_dependency = re.search(r"(?s)<dependency>.*?</dependency>", POM)[0]
    pom = POM.replace("leasehold-client", "application").replace(own_dependency, block(JAVA_GUIDE, "<dependency>"))
    (project / "pom.xml").write_text(pom)
    assert "Tests run: 2, Failures: 0, Errors: 0, Skipped: 0" in run(MAVEN, "maven", "test", cwd=project)
    [jar] = module_directory.glob("*[0-9].jar")
    classes = f"{project}/target/classes:{jar}:/usr/share/java/gson.jar:/usr/share/java/postgresql.jar"
    return lambda name: ["java", "-classpath", classes, name.title()]


@pytest.fixture(scope="module")
def node(module_directory):
    """Installs the package, and checks the examples against its types. Returns a function from an example to its command."""
    project, variables = module_directory / "node", os.environ | {"PATH": f"{NODE}/bin:{os.environ['PATH']}", "npm_config_offline": "true"}
    save_examples(NODE_GUIDE, "js", lambda _: project)
    imports = 'import { Client, Store } from "leasehold-client"; const [client, store] = [new Client(), new Store()];'
    (project / "short.mjs").write_text(imports + short_example("js"))
    shutil.copy(*ROOT.glob("target/node-client/*.tgz"), project)
    variables["PATH"] += f":{LEASEHOLD.parent}"
    assert "wrote with token" in run("bash", "-ec", block(NODE_GUIDE, "npm install ./"), cwd=project, env=variables)
    shutil.copytree(ROOT / "target/node-pg/node_modules", project / "node_modules", dirs_exist_ok=True)
    options = ["--noEmit", "--checkJs", "--strictNullChecks", "--module", "nodenext", "--typeRoots", NODE / "types", "--skipLibCheck"]
    run("node", NODE / "lib/node_modules/typescript/bin/tsc", *options, *project.glob("*.mjs"), cwd=project, env=variables)
    assert re.search(r"pass 1\n.*fail 0\n", run("node", "--test", cwd=project, env=variables))
    return lambda name: [NODE / "bin/node", project / f"{name}.mjs"]


@pytest.fixture(params=["java", "node"])
def example(request):
    return request.getfixturevalue(request.param)


@pytest.fixture
def cluster(directory):
    return Cluster(directory, with_store=True)


def start(cluster, name, command):
    return Process(cluster.directory, name, command, env=cluster.environment())


def expect_output(process, pattern):
    return wait_for(lambda: re.search(pattern, process.output()), f"{pattern!r} from {process.name}", process)


def test_the_first_example_writes_and_exits(example, cluster):
    assert "wrote with token" in run(*example("hello"), env=cluster.environment())
    assert cluster.run("data", "get", "jobs/report", "status").strip() == "done"


def test_only_the_first_host_runs_a_scheduled_job(example, cluster):
    for name, output in ("first", "^done"), ("second", "^another host runs the job"):
        host = start(cluster, name, example("report"))
        wait_for(host.output, "the end of the job")
        assert re.search(output, host.output()), host.output()


def test_a_leader_hands_over_at_sigterm_and_campaigns_again_after_a_revocation(example, node, cluster):
    follower, first = start(cluster, "follower", node("follow")), start(cluster, "first", [*example("leader"), "first"])
    expect_output(follower, "leader: first")
    second = start(cluster, "second", [*example("leader"), "second"])
    wait_for(lambda: cluster.rows("get", "controllers/billing")[0]["queue_length"], "the second candidate", second)
    first.send_signal(signal.SIGTERM)
    first.wait()
    assert "shut down" in first.output(), first.output()
    token = expect_output(second, r"leading with token (\d+)")[1]
    assert "expired" not in cluster.run("history", "controllers/billing")

    cluster.run("revoke", "controllers/billing", "--token", token, "--reason", "a test")
    expect_output(second, r"(?s)no longer the leader: [^\n]*revoked.*leading with token")
    assert cluster.run("data", "get", "controllers/billing", "status").strip() == "stopped"
    expect_output(follower, "leader: second")


@pytest.fixture
def database(directory):
    server = Server(directory, "primary")
    server.port = free_port()
    install(server.create().start("listen_addresses=127.0.0.1").url())
    server.sql("create table accounts as select '7' as id, 0::bigint as balance", "select leasehold.protect('accounts')")
    return server


@pytest.fixture
def variables(database, directory):
    """The environment of a program with a cluster and a database."""
    address = f"127.0.0.1:{database.port}/postgres"
    urls = {"DATABASE_URL": f"postgresql://postgres@{address}", "JDBC_URL": f"jdbc:postgresql://{address}?user=postgres"}
    return Cluster(directory, size=1).environment() | urls


def test_the_fenced_transaction_commits_and_is_refused_after_a_larger_token(example, database, variables):
    run(*example("payments"), env=variables)
    [(later,)] = database.sql("update leasehold.mark set token = 2 * token returning token")
    late = attempt(*example("payments"), env=variables)
    assert late.returncode and re.search(f"LeaseLost(Error|Exception): .*{later}", late.stderr), late.stderr
    assert re.search(r"Caused by: org.postgresql|\[cause\]: error: stale fencing token", late.stderr), late.stderr
    assert database.sql("select balance from accounts") == [(100,)]


def test_the_node_example_survives_the_end_of_its_session_and_its_pool_recovers(node, database, variables):
    _, program = command = node("paused")
    helper = block(NODE_GUIDE, "// payments.mjs").split("await client.run")[0]
    program.write_text(helper + (ROOT / "tests/system/postgresql/drivers/node/paused.mjs").read_text())
    done = attempt(*command, env=variables)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("a connection to PostgreSQL has ended") == 1 and "idle-in-transaction timeout" in done.stderr, done.stderr
    assert database.sql("select balance from accounts") == [(20,)]


def test_jest_with_default_settings_passes_and_exits(node):
    runtime, program = node("hello")
    shutil.copy(ROOT / "clients/node/tests/jest.spec.js", program.parent)
    variables = os.environ | {"LEASEHOLD_BINARY": str(LEASEHOLD)}
    done = attempt(runtime, NODE_TOOLS / "jest", "--runInBand", "--no-cache", cwd=program.parent, env=variables)
    assert done.returncode == 0 and "3 passed, 3 total" in done.stderr and "did not exit" not in done.stderr, done.stderr


@pytest.mark.parametrize("bundle", [None, "esm", "cjs"])
def test_import_and_require_return_the_same_classes(node, directory, bundle):
    runtime, program = node("both")
    program.with_name("required.cjs").write_text('module.exports = [require("leasehold-client"), require("leasehold-client/testing")];')
    program.write_text("""
        import { Client } from "leasehold-client";
        import { TestCluster } from "leasehold-client/testing";
        import required from "./required.cjs";
        console.log(Client === required[0].Client, TestCluster === required[1].TestCluster);""")
    if bundle:
        source, program = program, directory / ("bundle.mjs" if bundle == "esm" else "bundle.cjs")
        run(NODE_TOOLS / "esbuild", source, "--bundle", "--platform=node", f"--format={bundle}", f"--outfile={program}")
    assert run(runtime, program).split() == ["true", "true"]


@pytest.mark.parametrize(("module", "resolution"), [("commonjs", "node10"), ("node16", "node16"), ("esnext", "bundler")])
def test_typescript_finds_the_types_of_both_entry_points(node, module, resolution):
    runtime, program = node("hello")
    source = program.with_name("typed.ts")
    source.write_text("""
        import { Client } from "leasehold-client";
        import { TestCluster } from "leasehold-client/testing";
        export const client = (cluster: TestCluster): Client => cluster.client;""")
    options = ["--noEmit", "--strict", "--target", "es2022", "--module", module, "--moduleResolution", resolution, "--skipLibCheck"]
    run(runtime, NODE / "lib/node_modules/typescript/bin/tsc", *options, "--typeRoots", NODE / "types", source, cwd=source.parent)


def test_the_examples_of_the_migration_guide_say_that_ci_does_not_compile_them():
    assert all(code.startswith("// CI does not compile") for language in ("java", "js") for code in blocks("coming-from.md", language))
