# The same rules with Terraform or OpenTofu, whose AWS provider talks to a node instead of AWS:
#
#   eval "$(flotilla env)"
#   terraform init && terraform apply -var endpoint="$AWS_ENDPOINT_URL"

terraform {
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = ">= 5.80"
    }
  }
}

variable "endpoint" {
  description = "A node of the cluster"
  type        = string
  default     = "http://127.0.0.1:5000"
}

variable "docker_hub" {
  description = "Login at Docker Hub; without one it is asked anonymously"
  type        = object({ username = string, accessToken = string })
  default     = null
  sensitive   = true
}

provider "aws" {
  region                  = "us-east-1"
  skip_metadata_api_check = true

  endpoints {
    ecr            = var.endpoint
    secretsmanager = var.endpoint
    signer         = var.endpoint
    sts            = var.endpoint
  }
}

locals {
  upstreams = {
    hub          = "registry-1.docker.io"
    red-hat-quay = "quay.io"
    kubernetes   = "registry.k8s.io"
  }
  has_login = nonsensitive(var.docker_hub != null)
}

resource "aws_secretsmanager_secret" "docker_hub" {
  count                   = local.has_login ? 1 : 0
  name                    = "ecr-pullthroughcache/docker-hub"
  recovery_window_in_days = 0
}

resource "aws_secretsmanager_secret_version" "docker_hub" {
  count         = local.has_login ? 1 : 0
  secret_id     = aws_secretsmanager_secret.docker_hub[0].id
  secret_string = jsonencode(var.docker_hub)
}

resource "aws_ecr_pull_through_cache_rule" "upstream" {
  for_each              = local.upstreams
  ecr_repository_prefix = each.key
  upstream_registry_url = each.value
  credential_arn        = each.key == "hub" && local.has_login ? aws_secretsmanager_secret.docker_hub[0].arn : null
}

resource "aws_ecr_repository_creation_template" "cached" {
  prefix        = "ROOT"
  description   = "What first pulls make"
  applied_for   = ["PULL_THROUGH_CACHE"]
  resource_tags = { origin = "cache" }
}
