# /etc/joinery/agent.yaml: the daemon's settings. The first two are required. The others show their default, if any.
# docs/reference/settings.md describes each setting. `joinery run` reports all errors in this file at once.
clusterName: my-cluster
region: ap-northeast-2

# The address at which new nodes reach the API server. If unset, it is read from the cluster-info ConfigMap.
# apiServerEndpoint: 10.0.0.10:6443

# Limits across all NodePools, which cap the cost of a mistake in a manifest.
maxNodes: 100
# maxPricePerHour: 5
launchesPerMinute: 20

# Handle a burst of pods in one batch: wait one second after the last new pod, and at most ten seconds in total.
batchIdleSeconds: 1
batchMaxSeconds: 10

# Bootstrap tokens last at most two hours, and are rotated hourly. For 15 minutes, both the old and the new one work.
token:
  ttlSeconds: 7200
  rotateSeconds: 3600
  overlapSeconds: 900

# attested: only instances that EC2 confirms get a certificate, and each must prove its identity.
# verified: the same, without the proof of identity.
admission: attested
# Use private-dns only for clusters with the AWS cloud controller manager.
nodeName: instance-id

# Bake an image for each EC2NodeClass, so that nodes start faster. A bake and its test cost a few cents.
bakeImages: true

repair: true
spotToSpotConsolidation: true
