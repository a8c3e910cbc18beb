# Five pods of one CPU and 2 GiB each, for trying `joinery plan`. They tolerate the taint of worker-scalable.yaml.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: scan-worker
spec:
  replicas: 5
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
