"""Detects whether Argo CD, Flux or Helm deploys a Kubernetes object.

Such a tool may undo a change that is made with kubectl, because its source does not have that change. So `joinery cost`
names the tool, and asks the user to edit the source.
"""

from collections.abc import Mapping
from typing import Any, Final

HELM: Final = "Helm"
_MARKERS_BY_TOOL: Final = {
    # Argo CD 2 tracks objects by a label that charts set too, so only its field manager identifies it:
    # https://argo-cd.readthedocs.io/en/stable/user-guide/resource_tracking/
    "Argo CD": {
        "argocd.argoproj.io/tracking-id",
        "argocd.argoproj.io/instance",
        "argocd-controller",
        "argocd-application-controller",
    },
    # https://fluxcd.io/flux/components/kustomize/kustomizations/, https://fluxcd.io/flux/components/helm/helmreleases/
    "Flux": {"kustomize.toolkit.fluxcd.io/name", "helm.toolkit.fluxcd.io/name"},
    # https://github.com/helm/helm/blob/main/pkg/action/validate.go
    HELM: {"meta.helm.sh/release-name"},
}
"""The label keys, annotation keys and field managers that each tool leaves on its objects.

The first match counts. Helm is last, because objects that the other tools deploy from a chart may have its markers too.
"""


def detect_deploying_tool(metadata: Mapping[str, Any]) -> str:
    """Return the name of the tool that deploys the object with this metadata, or "" if there is no sign of one."""
    labels = metadata.get("labels") or {}
    annotations = metadata.get("annotations") or ()
    field_managers = {entry.get("manager") for entry in metadata.get("managedFields") or ()}
    markers = {*labels, *annotations, *field_managers}

    for tool, tool_markers in _MARKERS_BY_TOOL.items():
        if tool_markers & markers:
            return tool
    return HELM if labels.get("app.kubernetes.io/managed-by") == HELM else ""
