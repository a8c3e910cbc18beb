"""The sandbox's Kubernetes API server: in memory, served over HTTPS on loopback.

It is as strict as the real one wherever the agent could notice a difference.

    with ApiServer(folder) as server:
        server.write_kubeconfig(folder / "admin.conf")                            # an administrator
        server.write_kubeconfig(folder / "node.conf", user=User("system:node:i-1", ("system:nodes",)))
        server.url, server.ca_pem, server.api

``Api(clock=…)`` is the same API without sockets: ``handle(Request("GET", "/api/v1/nodes", user=ADMIN))`` returns a
``Response``, or for ``watch=true`` a ``WatchStream`` that is read with ``poll()``. Pass a clock and a seed to make runs
repeatable.

The immediate work of kube-controller-manager is done here too (``object_writes.ControllerManagerEffects``): collecting
garbage, emptying deleted namespaces, creating the default ServiceAccount, signing cluster-info, approving certificate
requests from kubeadm's own group, and signing approved requests. Deployments, DaemonSets, scheduling, the status of
budgets and node health are left to ``agent.sim.controllers``.

Not implemented: server-side apply and managedFields; responses in protobuf; CBOR; aggregated discovery (kubectl
falls back); schemas in OpenAPI v2, and of built-in kinds (their unknown fields are kept); CEL rules, both in CRDs
(``x-kubernetes-validations``) and in ValidatingAdmissionPolicies (they are stored but not enforced); conversion between
versions of a CRD; RBAC aggregation and escalation prevention; the graph of the node authorizer; logs, exec and
port-forward; quotas and limit ranges.

tests/sim/conformance compares this server with the real one for the calls that the agent makes.
"""

from agent.sim.apiserver.http_messages import ADMIN, ApiRequest, ApiResponse, AuthenticatedUser
from agent.sim.apiserver.https_server import ApiServer
from agent.sim.apiserver.request_routing import ApiRouter
from agent.sim.apiserver.watches import WatchStream

__all__ = ["ADMIN", "ApiRequest", "ApiResponse", "ApiRouter", "ApiServer", "AuthenticatedUser", "WatchStream"]
