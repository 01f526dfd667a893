"""Runs the Java library in Spring, in Tomcat, and in a JVM that exits or has no threads left.

Needs `tests/install java` and `clients/java/test build`.
"""

import os
import shutil
import signal
from pathlib import Path

import pytest

from testkit import ROOT, TIMEOUT, Cluster, Process, attempt, run, wait_for

JARS = Path("/usr/share/java")
SPRING = [JARS / f"spring3-{name}.jar" for name in ("core", "beans", "context", "aop", "expression")] + [JARS / "commons-logging.jar"]
TOMCAT = [JARS / "tomcat10-embed-core.jar", JARS / "tomcat10-annotations-api.jar"]


def library():
    return [*ROOT.glob("clients/java/target/*[0-9].jar"), JARS / "gson.jar"]


def java(name, classpath, *options):
    return ["java", "-XX:TieredStopAtLevel=1", *options, "-classpath", ":".join(map(str, classpath)), name]


@pytest.fixture(scope="module")
def classes(module_directory):
    classpath = ":".join(map(str, library() + SPRING + TOMCAT))
    run("javac", "-Xlint:all,-classfile,-path", "-Werror", "-classpath", classpath, "-d", module_directory, *Path(__file__).parent.glob("*.java"))
    return module_directory


@pytest.fixture
def cluster(directory):
    return Cluster(directory, with_store=True)


def start(cluster, command):
    return Process(cluster.directory, "application", command, env=cluster.environment(), cwd=cluster.directory)


def expect_output(process, text):
    wait_for(lambda: text in process.output(), repr(text), process)


def test_a_job_keeps_its_lease_and_saves_its_state_after_spring_has_closed_the_beans(classes, cluster):
    application = start(cluster, java("SpringJob", [classes, *library(), *SPRING]))
    expect_output(application, "began")
    application.send_signal(signal.SIGTERM)
    expect_output(application, "renewed after the notice")
    assert cluster.attempt("lock", "invoices", "--", "true").returncode == 75

    (cluster.directory / "finish").touch()
    application.wait(TIMEOUT)
    assert cluster.run("data", "get", "invoices", "status").strip() == "saved"
    cluster.run("lock", "invoices", "--", "true")


def deploy_and_undeploy(classes, cluster, listener):
    """Returns Tomcat's output, once the application's class loader is collected."""
    for name, files in ("app/WEB-INF/lib", library()), ("app/WEB-INF/classes", classes.glob("Web*")), ("host", classes.glob("TomcatHost*")):
        (cluster.directory / name).mkdir(parents=True)
        for file in files:
            shutil.copy(file, cluster.directory / name)
    # With these options, Tomcat also inspects the thread-locals.
    options = [f"--add-opens={package}=ALL-UNNAMED" for package in ("java.base/java.lang", "java.base/java.io", "java.rmi/sun.rmi.transport")]
    host = start(cluster, [*java("TomcatHost", ["host", *TOMCAT], *options), listener])
    wait_for(lambda: host.poll() is not None or "Illegal access" in host.output(), "the collection of the class loader")
    assert host.poll() == 0, host.output()
    return host.output()


def test_tomcat_finds_no_leak_after_an_undeploy(classes, cluster):
    output = deploy_and_undeploy(classes, cluster, "WebApplication")
    assert "\nclosed\n" in output and "memory leak" not in output, output


def test_a_job_that_outlives_the_undeploy_is_renewed_and_can_write_and_release(classes, cluster):
    output = deploy_and_undeploy(classes, cluster, "WebJob")
    assert "Illegal access" not in output, output
    assert cluster.run("data", "get", "job", "status").strip() == "saved"
    assert "expired" not in cluster.run("history", "job")


def test_a_leader_whose_work_has_called_exit_stops_renewing(classes, cluster):
    leader = start(cluster, java("ExitingLeader", [classes, *library()]))
    expect_output(leader, "leading")
    cluster.run("lock", "leader", "--wait", f"{TIMEOUT}s", "--", "true")
    assert leader.poll() is None, "the hook must keep the process alive"


@pytest.mark.skipif(os.getuid() != 0, reason="the limit of threads needs a user of its own")
def test_at_the_limit_of_threads_an_acquire_fails_and_the_notice_comes(classes, cluster):
    user = str(100_000 + os.getpid())
    limit = ["prlimit", "--nproc=100", "setpriv", "--reuid", user, "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
    command = java("WithoutThreads", [classes, *library()], "-Xlog:disable", "-XX:-UsePerfData")
    done = attempt(*limit, *command, env=cluster.environment(), timeout=TIMEOUT)
    assert all(text in done.stdout for text in ("no threads", "cannot start a thread", "notice")), done
