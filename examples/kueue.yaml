# Kueue admits the Jobs of the queue "training" once Joinery has all of their nodes. See docs/nodes/gpu.md.
apiVersion: kueue.x-k8s.io/v1beta2
kind: ProvisioningRequestConfig
metadata:
  name: joinery
spec:
  provisioningClassName: best-effort-atomic-scale-up.autoscaling.x-k8s.io
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: AdmissionCheck
metadata:
  name: joinery
spec:
  controllerName: kueue.x-k8s.io/provisioning-request
  parameters:
    apiGroup: kueue.x-k8s.io
    kind: ProvisioningRequestConfig
    name: joinery
---
# The NodePool of worker-scalable.yaml. Kueue adds this selector and toleration to the request and to the pods.
apiVersion: kueue.x-k8s.io/v1beta2
kind: ResourceFlavor
metadata:
  name: worker-scalable
spec:
  nodeLabels:
    karpenter.sh/nodepool: worker-scalable
  tolerations:
    - key: workload
      operator: Equal
      value: ai
      effect: NoSchedule
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: ClusterQueue
metadata:
  name: training
spec:
  namespaceSelector: {}
  resourceGroups:
    - coveredResources: [cpu, memory]
      flavors:
        - name: worker-scalable
          resources:
            - name: cpu
              nominalQuota: 16
            - name: memory
              nominalQuota: 32Gi
  admissionChecksStrategy:
    admissionChecks:
      - name: joinery
---
apiVersion: kueue.x-k8s.io/v1beta2
kind: LocalQueue
metadata:
  name: training
  namespace: default
spec:
  clusterQueue: training
