"""Runs and steers HAProxy, which forwards TCP as a Network Load Balancer does: at random, and without retries."""

import csv
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.real.cluster.processes import ClusterError, wait_until
from tests.real.nodes import images
from tests.real.nodes.commands import running

SOCKET, CONFIGURATION = Path("/run/haproxy.sock"), Path("/run/haproxy.cfg")
_COMMON = f"""
global
  nbthread 1
  maxconn 1000
  stats socket {SOCKET} level admin
defaults
  mode tcp
  balance random(1)
  retries 0
  option abortonclose
  option httpchk GET /healthz
  timeout check 6s
  timeout connect 10s
  timeout client 350s
  timeout server 350s
  timeout client-fin 5s
"""


class Listener(NamedTuple):
    """Node ports that are served on loopback. They share the target group of the first."""

    ports: range
    health_port: int

    @property
    def port(self) -> int:
        return self.ports[0]


CLUSTER = Listener(range(30080, 30090), 10256)
"""For Services with the externalTrafficPolicy Cluster. The health check asks kube-proxy."""
LOCAL = Listener(range(30090, 30091), 31090)
"""For one Service with the policy Local. The health check asks its healthCheckNodePort."""


@contextmanager
def serving() -> Iterator[None]:
    """Run the HAProxy of the machines' disk, so that the host needs none. Like an NLB, it fails open."""
    listeners = (
        f"""listen checked-{ports[0]}
          bind 127.0.0.1:{ports[0]}-{ports[-1]}
          use_backend all-{ports[0]} if {{ nbsrv(checked-{ports[0]}) eq 0 }}
        backend all-{ports[0]}\n"""
        for ports, _ in (CLUSTER, LOCAL)
    )
    CONFIGURATION.write_text(_COMMON + "".join(listeners))
    SOCKET.unlink(missing_ok=True)
    usr = images.debian() / "root/usr"
    loader = usr / "lib/x86_64-linux-gnu/ld-linux-x86-64.so.2"
    with running(loader, "--library-path", loader.parent, usr / "sbin/haproxy", "-q", "-db", "-f", CONFIGURATION):
        wait_until("HAProxy", SOCKET.exists)
        yield


def add(listener: Listener, instance: str, address: str) -> None:
    """Start to check a target, every 10 s with thresholds of two. It gets no connections yet."""
    checked = f"checked-{listener.port}/{instance}"
    check = f"check port {listener.health_port} inter 10s rise 2 fall 2"
    _tell(f"add server {checked} {address} {check}; add server all-{listener.port}/{instance} {address}")
    _tell(f"enable health {checked}; set server {checked} state drain; set server {checked} health down")


def set_in_use(listener: Listener, instance: str, in_use: bool) -> None:
    """Let a target get new connections, or not."""
    for backend in ("checked", "all"):
        _tell(f"set server {backend}-{listener.port}/{instance} state {'ready' if in_use else 'drain'}")


def close_connections(listener: Listener, instance: str) -> None:
    for backend in ("checked", "all"):
        _tell(f"shutdown sessions server {backend}-{listener.port}/{instance}")


def is_up(port: int, instance: str) -> bool:
    """Return whether a target passes the health checks of the listener with this first port."""
    states = {(row["# pxname"], row["svname"]): row["status"] for row in csv.DictReader(_ask("show stat").splitlines())}
    return states.get((f"checked-{port}", instance), "").startswith(("UP", "DRAIN"))


def _tell(command: str) -> None:
    if complaint := _ask(command).replace("New server registered.", "").strip():
        raise ClusterError(f"HAProxy refuses `{command}`: {complaint}")


def _ask(command: str) -> str:
    with socket.socket(socket.AF_UNIX) as connection, connection.makefile() as answer:
        connection.connect(str(SOCKET))
        connection.sendall(f"{command}\n".encode())
        return answer.read()
