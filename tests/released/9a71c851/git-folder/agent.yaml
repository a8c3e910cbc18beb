# Joinery's settings on all control-plane nodes. After an edit, run `joinery install`.
# Secrets such as webhookUrl do not belong here; `joinery install --secrets FILE` sets them on the nodes.
# cluster-uid: 71f02212-f8aa-4ede-88e0-553db479aea8
clusterName: team
region: ap-northeast-2
admission: attested
maxPricePerHour: 5
bakeImages: true
handOver: true
