"""Writes agent/sim/apiserver/protobuf.json: the numbers, names and types of the fields that kubectl sends as protobuf.

They stand in the struct tags of Kubernetes' Go sources: `python -m tests.sim.apiserver.protobuf_fields
GOMODCACHE/k8s.io`.
"""

import json
import re
import sys
from pathlib import Path

PACKAGES = {
    "core": "api@*/core/v1",
    "apps": "api@*/apps/v1",
    "batch": "api@*/batch/v1",
    "policy": "api@*/policy/v1",
    "rbac": "api@*/rbac/v1",
    "scheduling": "api@*/scheduling/v1",
    "authentication": "api@*/authentication/v1",
    "meta": "apimachinery@*/pkg/apis/meta/v1",
}
ALIASES = {"v1": "core", "corev1": "core", "apiv1": "core", "metav1": "meta"}
SPECIAL = {
    "resource.Quantity": "Quantity",
    "intstr.IntOrString": "IntOrString",
    "meta.Time": "Time",
    "meta.MicroTime": "Time",
    "meta.FieldsV1": "Raw",
    "runtime.RawExtension": "Raw",
    "types.UID": "string",
    "types.NodeName": "string",
}
SCALARS = {"string": "string", "bool": "bool", "[]byte": "bytes", "int32": "int", "int64": "int"}
ROOTS = (
    *(f"core.{kind}" for kind in ("Namespace", "ConfigMap", "Secret", "Service", "ServiceAccount", "Pod")),
    *(f"apps.{kind}" for kind in ("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet")),
    *(f"rbac.{kind}" for kind in ("Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding")),
    *("batch.Job", "policy.Eviction", "policy.PodDisruptionBudget", "scheduling.PriorityClass"),
    *("authentication.TokenRequest", "meta.DeleteOptions"),
)
STRUCT = re.compile(r"^type (\w+) struct \{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
OTHER = re.compile(r"^type (\w+) ([\w\[\].]+)$", re.MULTILINE)
FIELD = re.compile(r'^\t(?:(\w+) )?(\S+)\s+`json:"([^"]*)"(?: \w+:"[^"]*")* protobuf:"\w+,(\d+),[^"]*"`', re.MULTILINE)


def sources(root: Path) -> tuple[dict[str, str], dict[str, str]]:
    """Bodies of structs, and what other types stand for, by package and name."""
    structs, others = dict[str, str](), dict[str, str]()
    for package, folder in PACKAGES.items():
        for file in sorted(root.glob(f"{folder}/*.go")):
            text = re.sub(r"[ \t]*//.*", "", file.read_text("utf-8"))
            structs |= {f"{package}.{name}": body for name, body in STRUCT.findall(text)}
            others |= {f"{package}.{name}": kind for name, kind in OTHER.findall(text)}
    return structs, others


def resolved(kind: str, package: str, others: dict[str, str]) -> str:
    """A Go type as the table has it: ``*`` for a pointer, ``[]`` for a list, ``map`` for one by strings."""
    if kind in SCALARS:
        return SCALARS[kind]
    for mark in ("*", "[]"):
        if kind.startswith(mark):
            return mark + resolved(kind.removeprefix(mark), package, others)
    if found := re.match(r"map\[[\w.]+\](.+)", kind):
        return "map " + resolved(found[1], package, others)
    alias, _, name = kind.rpartition(".")
    whole = f"{ALIASES.get(alias, alias) or package}.{name}"
    if whole in SPECIAL:
        return SPECIAL[whole]
    return resolved(others[whole], whole.partition(".")[0], others) if whole in others else whole


def table(root: Path) -> dict[str, dict[str, str]]:
    """Fields by number of every message that the roots need."""
    structs, others = sources(root)
    found: dict[str, dict[str, str]] = {}
    wanted = list(ROOTS)
    while wanted:
        name = wanted.pop()
        if name in found:
            continue
        package = name.partition(".")[0]
        found[name] = {
            number: f"{field.partition(',')[0]} {resolved(kind, package, others)}"
            for _, kind, field, number in FIELD.findall(structs[name])
        }
        wanted += [m for text in found[name].values() for m in re.findall(r"\w+\.\w+$", text)]
    return dict(sorted(found.items()))


if __name__ == "__main__":
    lines = (f"{json.dumps(name)}: {json.dumps(fields)}" for name, fields in table(Path(sys.argv[1])).items())
    target = Path(__file__).parents[3] / "agent/sim/apiserver/protobuf.json"
    target.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
