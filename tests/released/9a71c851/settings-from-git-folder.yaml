# Written by `joinery install`. Edit the agent.yaml in Git; only secrets are kept here.
# installed: {"clusterName": "team", "region": "ap-northeast-2", "admission": "attested", "maxPricePerHour": 5, "bakeImages": true, "handOver": true}
clusterName: team
region: ap-northeast-2
admission: attested
maxPricePerHour: 5
bakeImages: true
handOver: true
