"""Websites and a database behind the load balancer, and the table of the requests that they lose."""

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.real.nodes import clients
from tests.real.nodes.clients import DATABASE, Traffic
from tests.real.nodes.cluster import Cluster
from tests.real.nodes.commands import say
from tests.real.nodes.haproxy import CLUSTER, LOCAL
from tests.real.nodes.manifests import REDIS_PORT, Json, database, nginx, service, workload

LOCAL_SITE = "two-local"
"""The site of this name has the externalTrafficPolicy Local."""
WEBSITES = {
    "three-prepared": (3, nginx(probe=True, pause_seconds=15)),
    "three-plain": (3, nginx()),
    "one-prepared": (1, nginx(probe=True, pause_seconds=15)),
    "one-plain": (1, nginx()),
    "one-slow": (1, nginx(probe=True, pause_seconds=15, start_seconds=30)),
    LOCAL_SITE: (2, nginx(probe=True, pause_seconds=25)),
}
"""The replicas and the container of each."""


class Sites:
    def __init__(
        self, cluster: Cluster, websites: Mapping[str, tuple[int, Json]] = WEBSITES, data_on: str = ""
    ) -> None:
        """Deploy them, and wait until they serve. With ``data_on``, the database's volume is local to that node."""
        self.cluster = cluster
        free = iter(CLUSTER.ports)
        self._ports = {name: LOCAL.port if name == LOCAL_SITE else next(free) for name in (*websites, DATABASE)}
        self._measured: dict[str, Traffic] = {}
        cluster.apply(
            *(service(name, REDIS_PORT if name == DATABASE else 80, port) for name, port in self._ports.items()),
            *database(DATABASE, data_on),
            *(workload(name, replicas, server) for name, (replicas, server) in websites.items()),
        )
        self.wait_until_served()

    def node(self) -> str:
        """Return the node that has all their pods."""
        [node] = {pod["spec"]["nodeName"] for pod in self.cluster.get("pods").values()}
        return node

    def wait_until_served(self) -> None:
        def all_answer() -> bool:
            with clients.sending(self._ports) as traffic:
                time.sleep(5)
            return bool(self.cluster.balancer.healthy(CLUSTER)) and not traffic.new.failed

        self.cluster.wait_for_pods()
        self.cluster.wait("answers from all sites", all_answer)

    @contextmanager
    def measure(self, event: str) -> Iterator[Traffic]:
        """Send requests from before the block until all sites serve again. No acknowledged write may be lost."""
        say(f"measuring: {event}")
        with clients.sending(self._ports) as traffic:
            self.cluster.wait("the first writes", lambda: len(traffic.acknowledged) > 20)
            yield traffic
            self.wait_until_served()
        self._measured[event] = traffic
        for kind, tally in (("new", traffic.new), ("kept", traffic.kept)):
            print(f"{tally.sent.total()} requests on {kind} connections", *tally.outages(), sep="\n  ")
        print(self.table())
        stored = self.cluster.run(f"kubectl exec {DATABASE}-0 -- redis-cli smembers writes").split()
        lost = traffic.acknowledged - set(stored)
        assert not lost, f"{len(lost)} acknowledged writes are lost"

    def table(self) -> str:
        """Return the failed requests of all measurements so far, as `new / kept`, in Markdown."""
        rows = [["", *self._ports, "acknowledged writes"], ["---"] * (len(self._ports) + 2)]
        for event, traffic in self._measured.items():
            new, kept = traffic.new.failed, traffic.kept.failed
            websites = [f"{new[name]:,} / {kept[name]:,}" for name in self._ports if name != DATABASE]
            rows.append([event, *websites, f"{new[DATABASE]:,}", f"{len(traffic.acknowledged):,}"])
        return "\n".join(f"| {' | '.join(row)} |" for row in rows)
