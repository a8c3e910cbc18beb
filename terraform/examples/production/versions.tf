terraform {
  required_version = ">= 1.9.0, < 2.0.0"

  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "= 6.46.0"
    }
  }
}

provider "aws" {
  region = var.region
}

# The state contains no bootstrap token. Store it where your whole team can use it, for example:
#
#   terraform {
#     backend "s3" {
#       bucket       = "..."
#       key          = "team.tfstate"
#       region       = "ap-northeast-2"
#       encrypt      = true
#       use_lockfile = true
#     }
#   }
