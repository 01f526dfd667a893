"""Injects production-like latency: every fsync takes about 2 ms, and every round trip about 1 ms.

It is the same for programs in any language, because the kernel delays their calls and packets. A seccomp filter reports
each fsync to a helper process, and a routing rule sends all TCP on loopback through a tunnel device of that process. Needs root.
"""

import collections
import ctypes
import fcntl
import mmap
import os
import platform
import select
import signal
import struct
import time

from testkit import Failure, run

# Seconds. The disk, the kernel and the helper add the rest. Each run measures the result, and records it in the report.
SYNC_DELAY, PACKET_DELAY = 0.0017, 0.00043
# The numbers of the system calls seccomp, fsync and fdatasync.
CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}

CLONE_NEWNET, PR_SET_PDEATHSIG = 0x40000000, 1
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001
SET_MODE_FILTER, NEW_LISTENER, WAIT_KILLABLE_RECV = 1, 1 << 3, 1 << 5
NOTIF_RECV, NOTIF_SEND, NOTIF_CONTINUE = 0xC0502100, 0xC0182101, 1
LOAD_WORD, JUMP_IF_EQUAL, RETURN, RET_ALLOW, RET_USER_NOTIF = 0x20, 0x15, 0x06, 0x7FFF0000, 0x7FC00000

libc = ctypes.CDLL(None, use_errno=True)


def enter(sync_log=None):
    """Moves this process, and its future children, into the slow environment. This cannot be undone.

    Returns the packet delay, whose `value` can be changed. Each fsync appends its time and its path to the file `sync_log`.
    """
    if platform.machine() not in CALLS:
        raise Failure(f"the slow environment runs on {' and '.join(CALLS)}, not on {platform.machine()}")
    tunnel, syncs = create_network(), intercept_fsyncs()
    packet_delay = ctypes.c_double.from_buffer(mmap.mmap(-1, 8))
    packet_delay.value = PACKET_DELAY
    if os.fork() == 0:
        try:
            libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
            delay_events(tunnel, syncs, packet_delay, sync_log)
        finally:
            os._exit(1)
    return packet_delay


def checked(result, what):
    if result < 0:
        raise Failure(f"cannot {what}: {os.strerror(ctypes.get_errno())}; run as root")
    return result


def create_network():
    """Creates a network namespace. Returns the tunnel: a TCP packet arrives only when it is read from there and written back."""
    checked(libc.unshare(CLONE_NEWNET), "make a network namespace")
    tunnel = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tunnel, TUNSETIFF, struct.pack("16sH22x", b"slow", IFF_TUN_NO_PI))
    for setting, value in [("route_localnet", 1), ("accept_local", 1), ("rp_filter", 0)]:
        for device in ("all", "slow"):
            with open(f"/proc/sys/net/ipv4/conf/{device}/{setting}", "w") as file:
                file.write(str(value))
    # Jumbo frames, as in a data centre. With loopback's 64 KiB, Linux often keeps the receive window at one packet.
    run(
        "ip",
        "-batch",
        "-",
        input="""link set lo up
        link set slow mtu 9000 txqueuelen 10000 up
        route add default dev slow src 127.0.0.1 table 7
        rule add pref 1 iif lo ipproto tcp lookup 7
        rule add pref 2 lookup local
        rule del pref 0
        """.replace("  ", ""),
    )
    return tunnel


def intercept_fsyncs():
    """Installs the filter. Returns its listener: an fsync begins only when it is read from there and answered."""
    seccomp, fsync, fdatasync = CALLS[platform.machine()]
    program = [
        (LOAD_WORD, 0, 0, 0),
        (JUMP_IF_EQUAL, 2, 0, fsync),
        (JUMP_IF_EQUAL, 1, 0, fdatasync),
        (RETURN, 0, 0, RET_ALLOW),
        (RETURN, 0, 0, RET_USER_NOTIF),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    return checked(libc.syscall(seccomp, SET_MODE_FILTER, NEW_LISTENER | WAIT_KILLABLE_RECV, header), "install a seccomp filter")


def log_fsync(notification, sync_log):
    thread, descriptor = struct.unpack_from("8xI20xQ", notification)
    with open(sync_log, "a") as log:
        print(time.monotonic(), os.readlink(f"/proc/{thread}/fd/{descriptor}"), file=log)


def delay_events(tunnel, syncs, packet_delay, sync_log):
    """The helper. It has real-time priority, because a busy machine would otherwise make the delays longer."""
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    packets, calls = collections.deque(), collections.deque()
    while True:
        due = [line[0][0] for line in (packets, calls) if line]
        ready = select.select([tunnel, syncs], [], [], max(0, min(due) - time.monotonic()) if due else None)[0]
        now = time.monotonic()
        try:
            if syncs in ready:
                notification = fcntl.ioctl(syncs, NOTIF_RECV, bytes(80))
                calls.append((now + SYNC_DELAY, notification[:8]))
                if sync_log:
                    log_fsync(notification, sync_log)
            while calls and calls[0][0] <= now:
                fcntl.ioctl(syncs, NOTIF_SEND, calls.popleft()[1] + struct.pack("qiI", 0, 0, NOTIF_CONTINUE))
            while packets and packets[0][0] <= now:
                os.write(tunnel, packets.popleft()[1])
            while tunnel in ready:
                packets.append((now + packet_delay.value, os.read(tunnel, 65536)))
        except (BlockingIOError, FileNotFoundError, ProcessLookupError):
            # The tunnel is empty, or a process has died during its fsync.
            pass
