# Three cache rules, an optional Docker Hub credential, and settings for the repositories that first pulls create.
#
#   flotilla apply -f cache.yaml --parameter DockerHubUser=me --parameter DockerHubToken=dckr_pat_… --dry-run
#
# The same file works with CloudFormation at AWS.
AWSTemplateFormatVersion: "2010-09-09"
Description: Upstream registries behind one cache

Parameters:
  DockerHubUser:
    Type: String
    Default: ""
    Description: Without one, Docker Hub is asked anonymously, and limits its answers
  DockerHubToken:
    Type: String
    Default: ""
    NoEcho: true

Conditions:
  HasLogin: !Not [!Equals [!Ref DockerHubUser, ""]]

Resources:
  DockerHubLogin:
    Type: AWS::SecretsManager::Secret
    Condition: HasLogin
    Properties:
      Name: ecr-pullthroughcache/docker-hub
      SecretString: !Sub '{"username": "${DockerHubUser}", "accessToken": "${DockerHubToken}"}'

  DockerHub:
    Type: AWS::ECR::PullThroughCacheRule
    Properties:
      EcrRepositoryPrefix: hub
      UpstreamRegistryUrl: registry-1.docker.io
      CredentialArn: !If [HasLogin, !Ref DockerHubLogin, !Ref AWS::NoValue]

  Quay:
    Type: AWS::ECR::PullThroughCacheRule
    Properties:
      EcrRepositoryPrefix: red-hat-quay
      UpstreamRegistryUrl: quay.io

  Kubernetes:
    Type: AWS::ECR::PullThroughCacheRule
    Properties:
      EcrRepositoryPrefix: kubernetes
      UpstreamRegistryUrl: registry.k8s.io

  CachedRepositories:
    Type: AWS::ECR::RepositoryCreationTemplate
    Properties:
      Prefix: ROOT
      Description: What first pulls make
      AppliedFor: [PULL_THROUGH_CACHE]
      ResourceTags:
        - {Key: origin, Value: cache}

Outputs:
  DockerHubPrefix:
    Value: !Ref DockerHub
