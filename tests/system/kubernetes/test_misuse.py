"""Tests that misuse the chart. Each error must say what to do, and mutual exclusion must hold.

A holder with a ttl of an hour does not contact the cluster during a test. So it relies on its lease even after the cluster is lost.
"""

import re

import pytest

from cluster import kubectl
from release import UNAVAILABLE, ContendedLease, Release, assert_fails
from testkit import Failure, attempt, run

pytestmark = pytest.mark.long

NO_CLUSTER = "the nodes do not belong to a cluster yet"


def advice(text, words):
    """The command with these words in a message of the chart."""
    return re.search(f"kubectl .*{words}.*", text)[0]


def test_an_install_without_init_or_with_wrong_values_prints_the_next_steps(release):
    assert_fails(release.try_helm("install", "--wait"), "--set init=true", "gracePeriod")
    release.helm("install", "--set=init=true,image.tag=missing,store.enabled=false")
    assert_fails(release.try_helm("upgrade", "--install", "--set=init=true"), "helm uninstall")
    run("helm", "uninstall", release.name, "--wait")
    notes = release.helm("install", "--set=init=false,store.settings.queue_mx=5")
    release.wait_for_status(NO_CLUSTER)
    release.wait(lambda: "QUEUE_MX" in kubectl("describe", "pod", "leasehold-store-0"), "the store to name the wrong key")
    command = advice(assert_fails(release.try_helm("upgrade", "--set=init=true", "--wait"), "WARNING"), "cluster init")
    assert command == advice(notes, "cluster init"), notes
    release.helm("upgrade", "--reset-values")
    release.shell(command.replace("2m", "1s --timeout 2m"))
    release.wait_until_healthy()
    command = advice(assert_fails(release.try_helm("upgrade", "--set=store.volume.size=20Gi"), "Use the earlier value"), "orphan")
    release.shell(command)
    release.helm("upgrade", "--set=store.volume.size=20Gi", "--wait")


def test_a_repeated_install_an_upgrade_or_a_second_helm_release_keeps_all_leases(release):
    release.helm("upgrade", "--install", "--set=init=true", "--wait")
    with ContendedLease(release, "1h") as lease:
        pods = release.uids()
        assert "initialises no cluster" in release.helm("upgrade", "--install", "--set=init=true", "--wait"), "the notes are silent"
        assert release.uids() == pods, "the nodes were restarted"
        other = Release(release.kubernetes, release.directory, release.namespace, "b" * 22 + "-leasehold-" + "b" * 9)
        other.install(
            "--set=image.pullSecrets={registry},networkPolicy.clients[0].podSelector.matchLabels.app=web,ui.hosts={example.com}",
            "--set=nodes.podSpec.tolerations[0].operator=Exists,nodes.podAnnotations.team=web,store.resources=null",
        )
        other.run("acquire", "held")
        lease.wait_for_rival()
        run("helm", "uninstall", other.name)
        for options in [], ["--set=init=true,gracePeriod=0s"]:
            run("helm", "uninstall", release.name, "--wait")
            release.helm("install", "--wait", *options)
            lease.wait_for_rival()
        assert "already initialised" in release.wait_for_jobs() and not pods & release.uids(), "no Job has found the cluster"


def test_rendered_manifests_can_be_applied_repeatedly(release):
    release.shell(release.plain_text_block("helm template"))
    release.wait_until_healthy()
    with ContendedLease(release, "1h") as lease:
        for values in "init=true", "init=true", "init=true,image.tag=next":
            kubectl("apply", "--filename=-", input=release.helm("template", f"--set={values}"))
        assert release.wait_for_jobs().count("already initialised") == 2, "a Job has not found the cluster"
        kubectl("rollout", "status", "statefulset/leasehold")
        lease.wait_for_rival()
        release.run("lock", "job", "--", "leasehold", "data", "put", "job", "key", "value")
        release.lose_volumes(0, 1, 2)
        for values in "init=true", "init=false":
            kubectl("apply", "--filename=-", input=release.helm("template", f"--set={values}"))
        assert release.wait_for_jobs().count("already initialised") == 2, "a Job has run again"
        kubectl("rollout", "status", "statefulset/leasehold-store")
        kubectl("apply", "--filename=-", input=release.helm("template", "--set=init=true,nodes.resources.requests.memory=300Mi"))
        assert "has seen the token" in release.wait_for_jobs(), "the new Job has not asked the store"
        release.wait_for_status(NO_CLUSTER)
        lease.wait_for_rival(UNAVAILABLE)


def test_unsafe_scaling_at_worst_loses_the_quorum_and_can_be_undone(release):
    scale = lambda name, replicas: kubectl("scale", "statefulset", name, f"--replicas={replicas}")
    release.install()
    with ContendedLease(release, "1h") as lease:
        scale("leasehold", 2)
        release.wait_for_status("degraded: 1 of 3 nodes does not respond")
        scale("leasehold", 1)
        release.wait_for_status("down: 2 of 3 nodes do not respond")
        lease.wait_for_rival(UNAVAILABLE)
        scale("leasehold", 4)
        release.wait_until_healthy()
        release.wait(lambda: "cluster add leasehold-3." in attempt("kubectl", "logs", "leasehold-3").stdout, "the advice of the new pod")
        scale("leasehold", 3)
        scale("leasehold-store", 2)
        release.wait(lambda: len(release.ready("store")) == 2, "a second store")
        served = kubectl("get", "endpointslices", "--selector=kubernetes.io/service-name=leasehold-store", "--output=jsonpath={..targetRef.name}")
        assert served == "leasehold-store-0", f"clients reach {served}"
        scale("leasehold-store", 1)
        # This upgrade waits for the new pods, which are not ready until they are added to the cluster.
        pods = {release.get("pods")[f"leasehold-{number}"]["metadata"]["uid"] for number in range(3)}
        release.shell(advice(assert_fails(release.try_helm("upgrade", "--set=nodes.replicas=5"), "kubectl has scaled"), "--replicas=5"))
        notes = release.helm("upgrade", "--set=nodes.replicas=5,image.tag=next")
        image = lambda: attempt("kubectl", "get", "pod", "leasehold-4", "--output=jsonpath={.spec.containers[0].image}").stdout
        release.wait(lambda: image() == "leasehold:next", "the upgrade of the fifth pod")
        lease.wait_for_rival()
        assert pods < release.uids(), "a member was restarted while the new pods were not ready"
        release.shell(advice(notes, "cluster add") + " --timeout 2m")
        kubectl("rollout", "status", "statefulset/leasehold", "--timeout=5m")
        release.wait_until_healthy(5)
        lease.wait_for_rival()


def test_upgrades_rollbacks_and_jobs_do_not_create_a_second_cluster_after_volume_loss(release):
    def nothing_is_granted():
        release.wait_for_jobs()
        release.wait_for_status(NO_CLUSTER)
        lease.wait_for_rival(UNAVAILABLE)

    release.install()
    with ContendedLease(release, "1h") as lease:
        release.lose_volumes(1, 2)
        release.wait_for_status("--grace-period")
        run("helm", "uninstall", release.name, "--wait")
        assert_fails(release.try_helm("install", "--set=init=true"), "leave out init=true", "gracePeriod")
        release.helm("install", "--set=init=true,gracePeriod=0s")
        assert "already initialised, without" in release.wait_for_jobs(), "the Job has not refused two empty nodes"
        lease.wait_for_rival(UNAVAILABLE)
        release.lose_volumes(0)
        nothing_is_granted()
        kubectl("delete", "jobs", "--all")
        run("helm", "rollback", release.name, "1")
        assert release.get("jobs", "init"), "the rollback has not created the Job"
        nothing_is_granted()
        assert_fails(release.try_helm("upgrade", "--reuse-values"), "WARNING", "--grace-period")
        release.helm("upgrade", "--set=init=false")
        run("helm", "rollback", release.name, "1")
        nothing_is_granted()
        run("helm", "uninstall", release.name, "--wait")
        assert_fails(release.try_helm("install", "--set=init=true"), "WARNING", "gracePeriod")
        kubectl("delete", "pvc", release.selector("node"))
        assert_fails(release.try_helm("install"), "gracePeriod")
        assert_fails(release.try_helm("install", "--set=init=true"), "WARNING", "gracePeriod")


def test_after_total_data_loss_init_waits_for_old_leases_and_rebinds_the_store(release):
    release.install()
    token = release.run("acquire", "old").strip()
    release.run("lock", "job", "--", "leasehold", "data", "put", "job", "key", "value")
    with ContendedLease(release, "1h") as lease:
        release.shell(release.plain_text_block("gracePeriod=2m").replace("2m", "1h"))
        release.wait_for_status("leasehold data adopt")
        lease.wait_for_rival(UNAVAILABLE)
        release.run_block("data adopt")
        assert release.attempt("data", "put", "old", "key", "late", "--token", token).returncode == 73, "the store accepts an old token"


def test_after_total_data_loss_init_without_a_grace_period_warns_and_allows_two_holders(release):
    release.install()
    with pytest.raises(Failure, match="two holders"), ContendedLease(release, "1h") as lease:
        run("helm", "uninstall", release.name, "--wait")
        kubectl("delete", "pvc", "--all")
        assert "WARNING: init=true" in release.helm("install", "--set=init=true"), "the chart does not warn"
        lease.wait_for_rival(0)
