"""Limits the bandwidth of each worker's KV transfers, in a network namespace. Needs `unshare`, `ip` and `tc`."""

import os
import subprocess
import sys

IN_NAMESPACE = "STARLING_BENCH_NAMESPACE"


def enter_namespace():
    """Restarts this program with a loopback interface of its own. It has no other network afterwards."""
    if IN_NAMESPACE not in os.environ:
        os.environ[IN_NAMESPACE] = "1"
        os.execvp("unshare", ["unshare", "--map-root-user", "--net", *sys.orig_argv])
    subprocess.check_call(["ip", "link", "set", "lo", "up", "mtu", "9000"])


def run_tc(kind, command):
    subprocess.check_call(["tc", kind, *command.split()])


def limit_ports(cleanup, ports, bytes_per_second):
    """Limits what each of the TCP ports sends, until `cleanup` is closed."""
    run_tc("qdisc", "add dev lo root handle 1: htb")
    cleanup.callback(run_tc, "qdisc", "delete dev lo root")

    for number, port in enumerate(ports, start=1):
        run_tc("class", f"add dev lo parent 1: classid 1:{number} htb rate {bytes_per_second:.0f}bps quantum 9100")
        run_tc("filter", f"add dev lo parent 1: protocol ip u32 match ip sport {port} 0xffff flowid 1:{number}")
