"""Settings as arguments. The table in `tests/conformance/inputs.py` tests them as variables, and the contents of files."""

import gc
import os
import re

import pytest
from leasehold_client import AsyncClient, AsyncStore, Client, Error, Store

from testkit import wait_for

CLASSES = (Client, AsyncClient, Store, AsyncStore)


@pytest.mark.parametrize("form", ["{},", "\ufeff HTTP://{}/\r\n", [" ,{}, ", ""]])
def test_addresses_are_split_and_trimmed_in_a_string_and_in_a_list(cluster, resource, form):
    def given(address):
        return form.format(address) if isinstance(form, str) else [it.format(address) for it in form]

    with Client(given(cluster.endpoints[0]), timeout=60) as client, client.acquire("input") as lease:
        Store(given(cluster.store), timeout=60).fenced(lease).put("key", resource)
    assert Store().get("input", "key") == resource.encode()


def test_a_cluster_id_is_trimmed_and_still_checked(client, resource):
    with client.acquire(resource) as lease:
        with Client(cluster_id=f"\ufeff{lease.cluster_id}\r\n", timeout=60) as pinned:
            assert pinned.get(resource)[0].token == lease.token
        with Client(cluster_id="\ufefftest-0123456789abcdef\r\n", timeout=2) as other, pytest.raises(Error) as raised:
            other.acquire(resource)
    assert raised.value.reason == "OTHER_CLUSTER"


@pytest.mark.parametrize("name", ["ca", "cert", "key", "bearer_file"])
@pytest.mark.parametrize("value", ["", "\r"])
def test_an_empty_path_is_refused_with_the_name_of_its_argument_or_variable(monkeypatch, name, value):
    variable = f"LEASEHOLD_{name.upper()}"
    monkeypatch.setenv(variable, value)
    for create in CLASSES:
        with pytest.raises(ValueError, match=f"^{variable}: .*empty"):
            create()
        with pytest.raises(ValueError, match=f"^{name}: .*empty"):
            create(**{name: value})


def test_an_empty_variable_does_not_fail_the_import(start):
    variables = {f"LEASEHOLD_{name}": "" for name in ("CA", "CERT", "KEY", "BEARER_FILE")}
    start("raises(ValueError, Client)", **variables).finish()


def test_text_that_is_not_unicode_is_refused_with_the_name_of_its_argument(client):
    latin_1 = os.fsdecode(b"z\xfcrich")
    calls = {
        "resource": lambda: client.acquire(latin_1),
        "note": lambda: client.acquire("a", note=latin_1),
        "cluster_id": lambda: Client(cluster_id=latin_1),
        "endpoints": lambda: Client(f"{latin_1}:1"),
        "key": lambda: Store().get("a", latin_1),
    }
    for name, call in calls.items():
        with pytest.raises(ValueError, match=f"^{name}: .*surrogate"):
            call()


def test_a_name_cannot_imitate_the_fields_of_a_log_line(client, caplog):
    name, quoted = 'a" token=1', r'"a\" token=1"'
    lease = client.acquire(name, ttl=300, max_hold=0.01)
    token = lease.token
    wait_for(lambda: "stop notice" in caplog.text, "the stop notice")
    del lease
    gc.collect()
    assert re.search(f"stop notice: .* resource={re.escape(quoted)} token={token}\n", caplog.text)
    assert f"the lease on {quoted} (token {token}) was garbage collected" in caplog.text
