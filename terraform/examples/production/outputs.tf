output "agent_yaml" {
  description = "Contents of /etc/joinery/agent.yaml, Joinery's settings."
  value       = module.cluster.agent_yaml
}

output "manifests_yaml" {
  description = "EC2NodeClass and NodePool: terraform output -raw manifests_yaml | kubectl apply -f -"
  value       = module.cluster.manifests_yaml
}

output "endpoint" {
  description = "host:port of the API server, inside the VPC."
  value       = module.cluster.endpoint
}

output "control_plane_instance_ids" {
  description = "IDs of the control plane instances."
  value       = module.cluster.control_plane_instance_ids
}

output "base_worker_instance_ids" {
  description = "Instance IDs of the fixed workers, by name."
  value       = module.cluster.base_worker_instance_ids
}
