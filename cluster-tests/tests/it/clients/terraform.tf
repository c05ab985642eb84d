# A typical configuration of the cache. clients/terraform.rs applies it, updates it with -var v2=true, and destroys it.
terraform {
  required_providers { aws = { source = "registry.terraform.io/hashicorp/aws" } }
}
variable "endpoint" { default = "http://127.0.0.1:5000" }
variable "v2" { default = false } # true selects the updated configuration
provider "aws" {
  region                  = "us-west-2"
  skip_metadata_api_check = true
  max_retries             = 2
  default_tags { tags = { project = "cache" } }
  endpoints {
    ecr            = var.endpoint
    iam            = var.endpoint
    sts            = var.endpoint
    secretsmanager = var.endpoint
    kms            = var.endpoint
    events         = var.endpoint
    logs           = var.endpoint
    signer         = var.endpoint
  }
}
data "aws_caller_identity" "me" {}
data "aws_region" "me" {}
locals { account = data.aws_caller_identity.me.account_id }

resource "aws_ecr_repository" "app" {
  name                 = "tf-app"
  image_tag_mutability = var.v2 ? "IMMUTABLE_WITH_EXCLUSION" : "IMMUTABLE"
  dynamic "image_tag_mutability_exclusion_filter" {
    for_each = var.v2 ? [1] : []
    content {
      filter      = "latest*"
      filter_type = "WILDCARD"
    }
  }
  force_delete = true
  image_scanning_configuration { scan_on_push = !var.v2 }
  encryption_configuration { encryption_type = "AES256" }
  tags = var.v2 ? { env = "prod", b = "2" } : { env = "dev", a = "1" }
}
resource "aws_ecr_repository" "kms" {
  name = "tf-kms"
  encryption_configuration { encryption_type = "KMS" }
}
resource "aws_kms_key" "images" {
  description             = var.v2 ? "two" : "one"
  enable_key_rotation     = true
  rotation_period_in_days = var.v2 ? 180 : 365
  deletion_window_in_days = 7
  tags                    = var.v2 ? { b = "2" } : { a = "1" }
  policy = var.v2 ? jsonencode({ Version = "2012-10-17", Statement = [{ Sid = "account", Effect = "Allow", Action = "kms:*", Resource = "*",
  Principal = { AWS = "arn:aws:iam::${local.account}:root" } }] }) : null
}
resource "aws_kms_alias" "images" {
  name          = "alias/tf-images"
  target_key_id = aws_kms_key.images.key_id
}
resource "aws_ecr_repository" "encrypted" {
  name = "tf-encrypted"
  encryption_configuration {
    encryption_type = "KMS"
    kms_key         = aws_kms_key.images.arn
  }
}
# The test creates a template for this prefix beforehand.
resource "aws_ecr_repository" "templated" {
  name = "templated/app"
  # Otherwise the next plan removes the template's tags and scanning, and replaces the repository to remove its key.
  lifecycle { ignore_changes = [encryption_configuration, image_scanning_configuration, tags] }
}
resource "aws_ecr_repository_policy" "app" {
  repository = aws_ecr_repository.app.name
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Sid = "pull", Effect = "Allow", Principal = { AWS = aws_iam_role.cache.arn },
  Action = var.v2 ? ["ecr:BatchGetImage"] : ["ecr:BatchGetImage", "ecr:GetDownloadUrlForLayer"] }] })
}
locals {
  lifecycle = jsonencode({ rules = [
    { rulePriority = 1, description = "untagged", selection = { tagStatus = "untagged", countType = "sinceImagePushed", countUnit = "days", countNumber = var.v2 ? 3 : 7 }, action = { type = "expire" } },
  { rulePriority = 2, description = "keep", selection = { tagStatus = "any", countType = "imageCountMoreThan", countNumber = 30 }, action = { type = "expire" } }] })
}
resource "aws_ecr_lifecycle_policy" "app" {
  repository = aws_ecr_repository.app.name
  policy     = local.lifecycle
}
resource "aws_secretsmanager_secret" "s" {
  for_each    = toset(["quay", "github"])
  name        = "ecr-pullthroughcache/tf-${each.key}"
  description = var.v2 ? "two" : "one"
}
resource "aws_secretsmanager_secret_version" "s" {
  for_each      = aws_secretsmanager_secret.s
  secret_id     = each.value.id
  secret_string = jsonencode({ username = "u", accessToken = var.v2 ? "t2" : "t1" })
}
resource "aws_ecr_pull_through_cache_rule" "r" {
  for_each              = { docker-hub = "registry-1.docker.io", quay = "quay.io", ghcr = "ghcr.io", public-ecr = "public.ecr.aws" }
  ecr_repository_prefix = each.key
  upstream_registry_url = each.value
  credential_arn        = each.key == "ghcr" ? aws_secretsmanager_secret.s[var.v2 ? "quay" : "github"].arn : null
  depends_on            = [aws_secretsmanager_secret_version.s]
}
resource "aws_ecr_repository_creation_template" "t" {
  prefix               = "docker-hub"
  description          = var.v2 ? "two" : "one"
  applied_for          = var.v2 ? ["PULL_THROUGH_CACHE", "REPLICATION"] : ["PULL_THROUGH_CACHE"]
  image_tag_mutability = var.v2 ? "MUTABLE" : "IMMUTABLE"
  custom_role_arn      = aws_iam_role.cache.arn
  lifecycle_policy     = local.lifecycle
  repository_policy    = var.v2 ? null : jsonencode({ Version = "2012-10-17", Statement = [{ Sid = "p", Effect = "Allow", Principal = { AWS = "arn:aws:iam::${local.account}:root" }, Action = ["ecr:BatchGetImage"] }] })
  resource_tags        = var.v2 ? {} : { team = "devops" }
  encryption_configuration { encryption_type = "AES256" }
}
resource "aws_ecr_registry_scanning_configuration" "s" {
  scan_type = var.v2 ? "BASIC" : "ENHANCED"
  rule {
    scan_frequency = var.v2 ? "SCAN_ON_PUSH" : "CONTINUOUS_SCAN"
    repository_filter {
      filter      = "*"
      filter_type = "WILDCARD"
    }
  }
}
resource "aws_cloudwatch_event_connection" "alerts" {
  name               = "alerts"
  description        = var.v2 ? "two" : "one"
  authorization_type = "API_KEY"
  auth_parameters {
    api_key {
      key   = "X-Api-Key"
      value = var.v2 ? "k2" : "k1"
    }
  }
}
resource "aws_cloudwatch_event_api_destination" "alerts" {
  name                = "alerts"
  invocation_endpoint = var.v2 ? "https://alerts.invalid/two" : "https://alerts.invalid/one"
  http_method         = "POST"
  connection_arn      = aws_cloudwatch_event_connection.alerts.arn
}
resource "aws_cloudwatch_event_rule" "critical" {
  name  = "critical"
  state = var.v2 ? "DISABLED" : "ENABLED"
  tags  = var.v2 ? { b = "2" } : { a = "1" }
  event_pattern = jsonencode({ source = ["aws.ecr"], detail-type = ["ECR Image Scan"],
  detail = { finding-severity-counts = { CRITICAL = [{ numeric = [">", var.v2 ? 1 : 0] }] } } })
}
resource "aws_cloudwatch_event_target" "alerts" {
  rule     = aws_cloudwatch_event_rule.critical.name
  arn      = aws_cloudwatch_event_api_destination.alerts.arn
  role_arn = aws_iam_role.cache.arn
}
resource "aws_ecr_replication_configuration" "r" {
  replication_configuration {
    rule {
      destination {
        region      = "eu-west-1"
        registry_id = local.account
      }
      repository_filter {
        filter      = var.v2 ? "tf" : "prod"
        filter_type = "PREFIX_MATCH"
      }
    }
  }
}
resource "aws_ecr_registry_policy" "p" {
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Sid = var.v2 ? "two" : "one", Effect = "Allow", Principal = { AWS = aws_iam_role.cache.arn },
  Action = ["ecr:CreateRepository", "ecr:BatchImportUpstreamImage"], Resource = "arn:aws:ecr:us-west-2:${local.account}:repository/*" }] })
}
resource "aws_iam_role" "cache" {
  name                 = "ecr-pull-through-cache"
  description          = var.v2 ? "two" : "one"
  max_session_duration = var.v2 ? 7200 : 3600
  assume_role_policy   = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = var.v2 ? "ec2.amazonaws.com" : "ecr.amazonaws.com" } }] })
}
resource "aws_iam_policy" "cache" {
  name = "ecr-pull-through-cache"
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Resource = "*",
  Action = concat(["ecr:GetAuthorizationToken", "ecr:BatchImportUpstreamImage", "ecr:CreateRepository", "secretsmanager:GetSecretValue", "logs:PutLogEvents"], var.v2 ? ["ecr:TagResource"] : []) }] })
}
resource "aws_iam_role_policy_attachment" "cache" {
  role       = aws_iam_role.cache.name
  policy_arn = aws_iam_policy.cache.arn
}
resource "aws_iam_role_policy_attachment" "ro" {
  role       = aws_iam_role.cache.name
  policy_arn = "arn:aws:iam::aws:policy/AmazonEC2ContainerRegistryReadOnly"
}
resource "aws_iam_role_policy" "inline" {
  name   = "inline"
  role   = aws_iam_role.cache.id
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Resource = "*", Action = var.v2 ? "ecr:List*" : "ecr:Describe*" }] })
}
resource "aws_iam_user" "ci" {
  name          = "tf-ci"
  force_destroy = true
  tags          = var.v2 ? { b = "2" } : { a = "1" }
}
resource "aws_iam_access_key" "ci" {
  user   = aws_iam_user.ci.name
  status = var.v2 ? "Inactive" : "Active"
}
resource "aws_iam_user_policy" "ci" {
  user   = aws_iam_user.ci.name
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Resource = "*", Action = var.v2 ? "ecr:List*" : "ecr:Describe*" }] })
}
resource "aws_iam_user_policy_attachment" "ci" {
  user       = aws_iam_user.ci.name
  policy_arn = aws_iam_policy.cache.arn
}
resource "aws_iam_role" "deploy" {
  name                  = "tf-deploy"
  path                  = "/ci/"
  description           = var.v2 ? null : "removed by the update"
  force_detach_policies = true
  tags                  = var.v2 ? { b = "2" } : { a = "1" }
  assume_role_policy    = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { AWS = aws_iam_user.ci.arn } }] })
}
resource "aws_iam_policy" "push" {
  name   = "tf-push"
  tags   = var.v2 ? { b = "2" } : { a = "1" }
  policy = jsonencode({ Version = "2012-10-17", Statement = [{ Effect = "Allow", Resource = "*", Action = "ecr:PutImage" }] })
}
resource "aws_iam_policy_attachment" "push" {
  name       = "push"
  policy_arn = aws_iam_policy.push.arn
  roles      = [aws_iam_role.deploy.name]
  users      = var.v2 ? [] : [aws_iam_user.ci.name]
}
resource "aws_signer_signing_profile" "release" {
  name        = "tf_release"
  platform_id = "Notation-OCI-SHA384-ECDSA"
  tags        = var.v2 ? { b = "2" } : { a = "1" }
  signature_validity_period {
    value = 5
    type  = "YEARS"
  }
}
resource "aws_signer_signing_profile" "generated" { platform_id = "Notation-OCI-SHA384-ECDSA" }
resource "aws_signer_signing_profile_permission" "ci" {
  profile_name = aws_signer_signing_profile.release.name
  action       = "signer:SignPayload"
  principal    = var.v2 ? aws_iam_role.deploy.arn : aws_iam_user.ci.arn
}
data "aws_signer_signing_profile" "release" { name = aws_signer_signing_profile.release.name }
resource "aws_ecr_account_setting" "m" {
  name  = "REGISTRY_POLICY_SCOPE"
  value = "V2"
}
data "aws_ecr_authorization_token" "t" {}
data "aws_ecr_repository" "app" { name = aws_ecr_repository.app.name }
output "url" { value = aws_ecr_repository.app.repository_url }
output "arn" { value = aws_ecr_repository.app.arn }
output "proxy" { value = data.aws_ecr_authorization_token.t.proxy_endpoint }
