output "endpoint" {
  description = "host:port of the API server, inside the VPC."
  value       = module.control_plane.endpoint
}

output "control_plane_instance_ids" {
  description = "IDs of the control plane instances."
  value       = module.control_plane.instance_ids
}

output "base_worker_instance_ids" {
  description = "Instance IDs of the fixed workers, by name."
  value       = module.base_workers.instance_ids
}

output "agent_yaml" {
  description = "Contents of /etc/joinery/agent.yaml, Joinery's settings. Instances receive this file only at first boot. Make later changes on each control plane node too, and restart joinery. Overwriting the file would remove its webhookUrl and heartbeatUrl."
  value       = module.manifests.agent_yaml
}

output "manifests_yaml" {
  description = "EC2NodeClass and NodePool, for kubectl apply."
  value       = module.manifests.manifests_yaml
}

output "interruption_queue" {
  description = "Name of the SQS queue for interruption notices, or null if there is none."
  value       = one(module.interruption[*].queue_name)
}

output "policies" {
  description = "The IAM policies by role and name."
  value       = module.iam.policies
}
