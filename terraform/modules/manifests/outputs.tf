output "agent_yaml" {
  description = "Contents of /etc/joinery/agent.yaml, Joinery's settings."
  value       = yamlencode(local.settings)
}

output "manifests_yaml" {
  description = "EC2NodeClass and NodePool, for kubectl apply."
  value       = "${yamlencode(local.node_class)}---\n${yamlencode(local.node_pool)}"
}
