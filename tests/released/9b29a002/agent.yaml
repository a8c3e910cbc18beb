clusterName: team
region: ap-northeast-2
admission: attested
maxPricePerHour: 5
handOver: true
