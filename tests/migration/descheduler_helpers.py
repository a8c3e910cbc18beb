"""The descheduler's workloads, and its policy in both versions."""

import yaml

from agent.kube import api_paths
from agent.migration.descheduler import TAINT_PLUGIN

OURS = ["node.kubernetes.io/unschedulable", "karpenter.sh/disrupted", "joinery.sh/disrupting", "joinery.sh/finishing"]
_ABOUT = {"name": "descheduler", "namespace": "kube-system"}


def profiles(enabled=True, node_fit=True, **arguments):
    configs = [
        {"name": "DefaultEvictor", "args": {"ignorePvcPods": True, "nodeFit": node_fit}},
        {"name": TAINT_PLUGIN} | ({"args": arguments} if arguments else {}),
    ]
    plugins = {"balance": {"enabled": ["RemoveDuplicates"]}, "deschedule": {"enabled": [TAINT_PLUGIN] * enabled}}
    profile = {"name": "default", "pluginConfig": configs, "plugins": plugins}
    return {"apiVersion": "descheduler/v1alpha2", "kind": "DeschedulerPolicy", "profiles": [profile]}


def profile_with(plugin):
    """Return a policy whose only harmful part is this balance plugin."""
    policy = profiles(excludedTaints=OURS)
    policy["profiles"][0]["plugins"]["balance"]["enabled"].append(plugin)
    return policy


def strategies(enabled=True, **arguments):
    strategy = {"enabled": enabled} | ({"params": arguments} if arguments else {})
    return {"apiVersion": "descheduler/v1alpha1", "kind": "DeschedulerPolicy", "strategies": {TAINT_PLUGIN: strategy}}


def pod_template(config_map="descheduler", image="registry.k8s.io/descheduler/descheduler:v0.33.0", flags=()):
    arguments = ["--policy-config-file", "/policy-dir/policy.yaml", *flags]
    container = {"name": "descheduler", "image": image, "command": ["/bin/descheduler"], "args": arguments}
    spec = {"containers": [container], "volumes": [{"name": "policy", "configMap": {"name": config_map}}]}
    return {"metadata": {"labels": {"app": "descheduler"}}, "spec": spec}


def cron_job(template, **spec):
    spec |= {"schedule": "*/2 * * * *", "jobTemplate": {"spec": {"template": template}}}
    return {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": dict(_ABOUT), "spec": spec}


def deployment(template, **spec):
    spec |= {"selector": {"matchLabels": {"app": "descheduler"}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": dict(_ABOUT), "spec": spec}


def install_descheduler(api, policy):
    """Create its ConfigMap, and a Deployment whose pods stay pending."""
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": dict(_ABOUT)}
    api.create(api_paths.config_maps("kube-system"), config_map | {"data": {"policy.yaml": yaml.safe_dump(policy)}})
    template = pod_template()
    template["spec"]["schedulingGates"] = [{"name": "never"}]
    api.create(api_paths.path_of("apps/v1", "deployments", "kube-system"), deployment(template))
