# A workload for worker-scalable.yaml: the pods that a queue's autoscaler creates when the queue fills.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: scan-worker
spec:
  replicas: 7
  selector: {matchLabels: {app: scan-worker}}
  template:
    metadata: {labels: {app: scan-worker}}
    spec:
      nodeSelector: {role: worker}
      tolerations:
      - {key: workload, value: ai, effect: NoSchedule}
      containers:
      - name: worker
        image: registry.example/scan-worker
        resources:
          requests: {cpu: "1", memory: 2Gi}
