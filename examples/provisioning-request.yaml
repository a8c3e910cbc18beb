# Capacity for eight pods that must start together, in the NodePool of worker-scalable.yaml. See docs/nodes/gpu.md.
apiVersion: v1
kind: PodTemplate
metadata:
  name: trainer
template:
  spec:
    tolerations:
      - key: workload
        value: ai
        effect: NoSchedule
    containers:
      - name: trainer
        image: registry.example.com/trainer:1
        resources:
          requests:
            cpu: 1500m
            memory: 2Gi
---
apiVersion: autoscaling.x-k8s.io/v1
kind: ProvisioningRequest
metadata:
  name: train
spec:
  provisioningClassName: best-effort-atomic-scale-up.autoscaling.x-k8s.io
  podSets:
    - podTemplateRef:
        name: trainer
      count: 8
