# Permissions for a build job that pushes and for machines that pull, and a lifecycle policy that expires old images.
#
#   flotilla apply -f access.yaml --dry-run
#   flotilla apply -f access.yaml
#   flotilla key create --user builder     # templates cannot create access keys
#
# The same file works with CloudFormation at AWS.
AWSTemplateFormatVersion: "2010-09-09"
Description: Users, roles and policies of a registry

Resources:
  App:
    Type: AWS::ECR::Repository
    Properties:
      RepositoryName: team/app
      ImageTagMutability: IMMUTABLE
      LifecyclePolicy:
        LifecyclePolicyText: |
          {"rules": [{
            "rulePriority": 1, "description": "Keep the last hundred",
            "selection": {"tagStatus": "any", "countType": "imageCountMoreThan", "countNumber": 100},
            "action": {"type": "expire"}
          }]}

  # Also allows first pulls through a cache rule, which create a repository and import the image.
  Pull:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      ManagedPolicyName: pull
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action:
              - ecr:GetAuthorizationToken
              - ecr:BatchCheckLayerAvailability
              - ecr:BatchGetImage
              - ecr:GetDownloadUrlForLayer
              - ecr:BatchImportUpstreamImage
              - ecr:CreateRepository
            Resource: "*"

  Machines:
    Type: AWS::IAM::User
    Properties:
      UserName: machines
      ManagedPolicyArns: [!Ref Pull]

  Builder:
    Type: AWS::IAM::User
    Properties:
      UserName: builder

  # The builder's key cannot push. The builder assumes this role for an hour instead.
  Push:
    Type: AWS::IAM::Role
    Properties:
      RoleName: push
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Principal: {AWS: !GetAtt Builder.Arn}, Action: "sts:AssumeRole"}
      ManagedPolicyArns: [!Ref Pull]
      Policies:
        - PolicyName: push
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action:
                  - ecr:InitiateLayerUpload
                  - ecr:UploadLayerPart
                  - ecr:CompleteLayerUpload
                  - ecr:PutImage
                Resource: !GetAtt App.Arn

  MayPush:
    Type: AWS::IAM::Policy
    Properties:
      PolicyName: may-push
      Users: [!Ref Builder]
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - {Effect: Allow, Action: "sts:AssumeRole", Resource: !GetAtt Push.Arn}

  # Pulls by build jobs do not update an image's last pull time.
  BuildsDoNotCount:
    Type: AWS::ECR::PullTimeUpdateExclusion
    Properties:
      PrincipalArn: !GetAtt Push.Arn

Outputs:
  PushRole:
    Value: !GetAtt Push.Arn
