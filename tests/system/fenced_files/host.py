"""A host that runs the recipes of docs/files.md, one call for each line of its input.

Before each step, it prints `step TEXT` and waits for a line. At the end of a call, it prints `end JSON`.
An update appends one line to the content: its token and its name.
"""

import datetime
import functools
import io
import json
import os
import subprocess
import sys
from pathlib import Path

STEPS = Path(__file__).with_name("steps.bash")
# Writes its line in two parts, so that a temporary file can be incomplete.
APPEND = 'cat; printf "%s " "$LEASEHOLD_TOKEN"; [ -z "$2" ] || { echo "step change" >&9; read -r _ <&8; }; echo "$1"'


def call_file(recipe, location, token, name, paused):
    action = ["update", "sh", "-c", APPEND, "sh", name, "paused" if paused else ""] if token else ["read"]
    variables = {"LEASEHOLD_TOKEN": str(token)} | ({"BASH_ENV": str(STEPS)} if paused else {})
    done = subprocess.run(
        [recipe, location, *action], env=os.environ | variables, pass_fds=(8, 9), stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    outcome = {0: "done", 73: "refused", 69: "unknown"}.get(done.returncode, f"status {done.returncode}: {done.stderr}")
    return {"outcome": outcome, "content": done.stdout}


@functools.cache
def client():
    import boto3
    import botocore.auth
    from botocore.retries import quota, standard

    # Let boto3 retry without backoff and without a retry quota.
    quota.RetryQuota.acquire = lambda *_: True
    standard.ExponentialBackoff.delay_amount = lambda *_: 0
    skew = datetime.timedelta(minutes=int(os.environ["CLOCK_MINUTES"]))
    now = botocore.auth.get_current_datetime
    botocore.auth.get_current_datetime = lambda: now() + skew
    return boto3.client("s3")


def call_object(recipe, location, token, name, paused, fault=None):
    """The fault hits the first attempt of the first three PUTs. A 409 prevents the write. Other faults occur after the write."""
    from botocore.awsrequest import AWSResponse
    from botocore.exceptions import BotoCoreError
    from urllib3 import HTTPResponse

    s3, module, bodies = client(), {}, set()
    exec(Path(recipe).read_text(), module)

    def step(text):
        if paused:
            print("step", text, flush=True)
            sys.stdin.readline()

    def before_request(request, **_):
        step(request.method)
        if not fault or request.method != "PUT" or len(bodies) == 3 or (body := request.body.getvalue()) in bodies:
            return None
        bodies.add(body)
        status = None if fault == "409" else s3._endpoint.http_session.send(request).status_code
        step(f"{fault} hides {status}")
        if fault == "timeout":
            raise BotoCoreError()  # as after the last attempt of boto3
        error = io.BytesIO(b"<Error><Code>Injected</Code></Error>")
        return AWSResponse(request.url, int(fault), {}, HTTPResponse(error, preload_content=False))

    def change(old):
        step("change")
        return f"{old or ''}{token} {name}\n"

    fenced = module["FencedObject"](s3, os.environ["BUCKET"], location)
    s3.meta.events.register("before-send", before_request)
    try:
        return {"outcome": "done", "content": (fenced.update(token, change) if token else fenced.read()) or ""}
    except module["Refused"]:
        return {"outcome": "refused"}
    except module["OutcomeUnknown"]:
        return {"outcome": "unknown"}
    finally:
        s3.meta.events.unregister("before-send", before_request)


os.dup2(0, 8)
os.dup2(1, 9)
print("ready", os.getpid(), os.environ.get("LEASEHOLD_TOKEN"), flush=True)
for line in sys.stdin:
    request = json.loads(line)
    call = call_object if request["recipe"].endswith(".py") else call_file
    print("end", json.dumps(call(**request)), flush=True)
