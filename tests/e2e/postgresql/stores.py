"""The generated gRPC stubs. They come from tests/conformance/smoke.py, because that example must work without this kit."""

import sys

from testkit import ROOT

sys.path.append(str(ROOT / "tests" / "conformance"))

from smoke import channel, refused, store_pb, store_rpc

__all__ = ["channel", "reason", "reason_of", "store_pb", "store_rpc"]


def reason(call):
    """The reason in the ErrorInfo of a call that must be refused."""
    return refused(call)[1].reason


def reason_of(error):
    def call():
        raise error
    return reason(call)
