# Generates Joinery's settings (agent.yaml), and a first EC2NodeClass and NodePool. The outputs are only text, so this
# module needs no provider.
#
# A new default could replace the nodes of an existing cluster. So each applies only from a certain defaults_version on,
# which is fixed when a cluster is created (see the module ssm).

locals {
  settings = merge(
    # The price cap, in USD per hour, is the lowest that install.sh writes, because a new cluster costs only cents.
    { clusterName = var.cluster, region = var.region, admission = "attested", maxPricePerHour = 5 },
    var.prefix == "/joinery/${var.cluster}" ? {} : { ssmPrefix = var.prefix },
    var.kms_key_arn == null ? {} : { kmsKeyId = var.kms_key_arn },
    var.interruption_queue == null ? {} : { interruptionQueue = var.interruption_queue },
    var.defaults_version >= 2 ? { handOver = true } : {},
    var.defaults_version >= 6 ? { bakeImages = true } : {},
    var.settings,
  )
  selector_terms = [{ tags = { "karpenter.sh/discovery" = var.discovery_tag } }]

  system_reserved = var.pool.system_memory == "" ? {} : { kubelet = { systemReserved = { memory = var.pool.system_memory } } }
  user_data       = var.pool.user_data == "" ? {} : { userData = var.pool.user_data }
  node_class = {
    apiVersion = "karpenter.k8s.aws/v1"
    kind       = "EC2NodeClass"
    metadata   = { name = "default" }
    spec = merge(local.system_reserved, local.user_data, {
      amiFamily                  = "Ubuntu"
      instanceProfile            = var.instance_profile
      subnetSelectorTerms        = local.selector_terms
      securityGroupSelectorTerms = local.selector_terms
      blockDeviceMappings = [{
        deviceName = "/dev/sda1"
        ebs        = { volumeSize = "${var.volume_gib}Gi", volumeType = "gp3", encrypted = true }
      }]
    })
  }

  # null selects instance types by category, which excludes T instances. Those look cheapest, but cost up to three times
  # their price under load. Excluding them from an existing NodePool would replace its nodes.
  default_types  = var.defaults_version >= 5 ? null : ["t3.medium", "t3.large", "m7i-flex.large", "t3.xlarge"]
  instance_types = var.pool.instance_types == null ? local.default_types : var.pool.instance_types
  requirements = concat(
    local.instance_types == null ? [
      { key = "karpenter.k8s.aws/instance-category", operator = "In", values = tolist(["c", "m", "r"]) },
      { key = "karpenter.k8s.aws/instance-generation", operator = "Gt", values = tolist(["2"]) },
    ] : [{ key = "node.kubernetes.io/instance-type", operator = "In", values = tolist(local.instance_types) }],
    [
      { key = "karpenter.sh/capacity-type", operator = "In", values = var.pool.capacity_types },
      { key = "kubernetes.io/arch", operator = "In", values = [var.pool.architecture] },
    ],
    length(var.pool.zones) == 0 ? [] : [{ key = "topology.kubernetes.io/zone", operator = "In", values = var.pool.zones }],
  )
  # Converts "key=value:effect" or "key:effect" to a taint object.
  taints = [for taint in var.pool.taints : merge(
    { key = split("=", split(":", taint)[0])[0], effect = split(":", taint)[1] },
    length(split("=", taint)) == 1 ? {} : { value = split("=", split(":", taint)[0])[1] },
  )]
  # null omits the field. Changing expireAfter would replace all nodes of an existing NodePool.
  default_expire_after = var.defaults_version >= 2 ? "Never" : null
  expire_after         = var.pool.expire_after == null ? local.default_expire_after : var.pool.expire_after
  pool_spec = merge(
    {
      nodeClassRef = { group = "karpenter.k8s.aws", kind = "EC2NodeClass", name = "default" }
      requirements = local.requirements
    },
    length(local.taints) == 0 ? {} : { taints = local.taints },
    local.expire_after == null ? {} : { expireAfter = local.expire_after },
  )
  # With only 30 seconds, a CronJob can cause a new node to be launched for each of its runs.
  empty_after = coalesce(var.pool.empty_after, var.defaults_version >= 3 ? "10m" : "30s")
  node_pool = {
    apiVersion = "karpenter.sh/v1"
    kind       = "NodePool"
    metadata   = { name = var.pool.name }
    spec = {
      template = merge(
        { spec = local.pool_spec },
        length(var.pool.labels) == 0 ? {} : { metadata = { labels = var.pool.labels } },
      )
      limits     = { cpu = var.pool.cpu, memory = var.pool.memory }
      disruption = { consolidationPolicy = "WhenEmpty", consolidateAfter = local.empty_after }
    }
  }
}
