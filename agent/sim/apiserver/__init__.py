"""An in-memory Kubernetes API server for the sandbox, the simulated cluster in which the demo and the tests run.

Joinery's daemon and kubectl talk to it over HTTPS on loopback. It is as strict as kube-apiserver wherever Joinery could
notice a difference.

    with ApiServer(directory) as server:
        server.write_kubeconfig(directory / "admin.conf")
        kubelet = AuthenticatedUser("system:node:i-1", ("system:nodes",))
        server.write_kubeconfig(directory / "node.conf", user=kubelet)

``ApiRouter`` is the same API without sockets. Its ``handle(ApiRequest("GET", "/api/v1/nodes", user=ADMIN))`` returns an
``ApiResponse``, or for ``watch=true`` a ``WatchStream`` that is read with ``poll()``. Pass it a clock and a seed to
make runs repeatable.

Start reading at ``request_routing``. A request passes through these modules:

1. ``https_server`` turns it into an ``ApiRequest`` (``http_messages``, ``protobuf``).
2. ``authentication`` and ``certificates`` identify the user, and ``authorization`` checks the user's permissions.
3. A read goes to ``get_and_list`` (with ``selectors``, ``tables`` and ``watches``) or to ``discovery``. A write goes to
   ``object_writes`` (with ``patching``, ``defaults_and_validation`` and ``schemas``), ``pods`` or ``subresources``.
4. ``store`` takes the place of etcd. A step that rejects the request raises an error from ``status_errors``.

``resources`` lists the kinds that are served, and ``initial_objects`` the objects with which a new cluster starts.

The immediate work of kube-controller-manager is done here too (``controller_effects``): collecting
garbage, emptying deleted namespaces, creating the default ServiceAccount, signing cluster-info, approving certificate
requests from kubeadm's own group, and signing approved requests. Deployments, DaemonSets, scheduling, the status of
PodDisruptionBudgets and node health are left to ``agent.sim.controllers``.

Not implemented: server-side apply and managedFields; responses in protobuf; CBOR; aggregated discovery (kubectl
falls back); schemas in OpenAPI v2, and of built-in kinds (their unknown fields are kept); CEL rules, both in CRDs
(``x-kubernetes-validations``) and in ValidatingAdmissionPolicies (they are stored but not enforced); conversion between
versions of a CRD; RBAC aggregation and escalation prevention; the graph of the node authorizer; logs, exec and
port-forward; quotas and limit ranges.

tests/sim/conformance compares this server with the real one for the calls that Joinery makes.
"""

from agent.sim.apiserver.http_messages import ADMIN, ApiRequest, ApiResponse, AuthenticatedUser
from agent.sim.apiserver.https_server import ApiServer
from agent.sim.apiserver.request_routing import ApiRouter
from agent.sim.apiserver.watches import WatchStream

__all__ = ["ADMIN", "ApiRequest", "ApiResponse", "ApiRouter", "ApiServer", "AuthenticatedUser", "WatchStream"]
