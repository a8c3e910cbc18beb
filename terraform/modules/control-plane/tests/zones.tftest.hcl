mock_provider "aws" {
  source = "../../testing"
}

variables {
  cluster            = "team"
  instance_profile   = "team-control-plane"
  security_group_ids = ["sg-0123456789abcdef0"]
  subnet_ids         = ["subnet-0123456789abcdef0", "subnet-0123456789abcdef1"]
  vpc_id             = "vpc-0123456789abcdef0"
  prefix             = "/joinery/team"
  kubernetes_version = "1.35.3"
  machines           = 3
}

run "three_zones_get_no_warning" {
  command = plan
  variables {
    zones = ["a", "b", "c"]
  }
}

run "two_zones_get_a_warning" {
  command = plan
  variables {
    zones = ["a", "b"]
  }
  expect_failures = [check.etcd_survives_a_zone]
}
