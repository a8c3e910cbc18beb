# The instance types of worker-scalable.yaml at their on-demand prices in Seoul, the demo's region, for `joinery plan --catalog`.
# `joinery catalog save --live FILE` writes such a file with all types and prices of your own region.
apiVersion: joinery.sh/v1alpha1
kind: InstanceTypeCatalog
instanceTypes:
- name: t3.medium
  capacity: {cpu: "2", memory: 3788Mi, pods: "110", ephemeral-storage: 40Gi}
  overhead: {memory: 100Mi, ephemeral-storage: 4Gi}
  requirements:
  - {key: kubernetes.io/arch, operator: In, values: [amd64]}
  - {key: kubernetes.io/os, operator: In, values: [linux]}
  offerings:
  - {zone: ap-northeast-2a, capacityType: on-demand, price: 0.052}
  - {zone: ap-northeast-2c, capacityType: on-demand, price: 0.052}
- name: t3.large
  capacity: {cpu: "2", memory: 7577Mi, pods: "110", ephemeral-storage: 40Gi}
  overhead: {memory: 100Mi, ephemeral-storage: 4Gi}
  requirements:
  - {key: kubernetes.io/arch, operator: In, values: [amd64]}
  - {key: kubernetes.io/os, operator: In, values: [linux]}
  offerings:
  - {zone: ap-northeast-2a, capacityType: on-demand, price: 0.104}
  - {zone: ap-northeast-2c, capacityType: on-demand, price: 0.104}
- name: t3.xlarge
  capacity: {cpu: "4", memory: 15155Mi, pods: "110", ephemeral-storage: 40Gi}
  overhead: {memory: 100Mi, ephemeral-storage: 4Gi}
  requirements:
  - {key: kubernetes.io/arch, operator: In, values: [amd64]}
  - {key: kubernetes.io/os, operator: In, values: [linux]}
  offerings:
  - {zone: ap-northeast-2a, capacityType: on-demand, price: 0.208}
  - {zone: ap-northeast-2c, capacityType: on-demand, price: 0.208}
