"""Replays the calls that Terraform's AWS provider makes for each ECR resource: create, read twice, update, destroy.

The two reads must match, or Terraform would report changes on every plan."""
import json
import boto3

ecr, sm = boto3.client('ecr'), boto3.client('secretsmanager')
account = boto3.client('sts').get_caller_identity()['Account']


def read(method, **arguments):
    first, second = getattr(ecr, method)(**arguments), getattr(ecr, method)(**arguments)
    for reply in (first, second):
        reply.pop('ResponseMetadata')
    assert first == second, (first, second)
    return first


def gone(error, method, **arguments):
    try:
        getattr(ecr, method)(**arguments)
    except getattr(ecr.exceptions, error):
        return
    raise SystemExit(f'{method}: still there')


def allow(action, resource=None):
    statement = {'Sid': 'A', 'Effect': 'Allow', 'Principal': {'AWS': f'arn:aws:iam::{account}:root'}, 'Action': action}
    return json.dumps({'Version': '2012-10-17', 'Statement': [statement | ({'Resource': resource} if resource else {})]})


# aws_ecr_repository
app = {'repositoryName': 'tf/app'}
created = ecr.create_repository(**app, imageTagMutability='IMMUTABLE', tags=[{'Key': 'a', 'Value': 'b'}],
                                encryptionConfiguration={'encryptionType': 'AES256'},
                                imageScanningConfiguration={'scanOnPush': True})['repository']
arn = created['repositoryArn']
assert read('describe_repositories', repositoryNames=['tf/app'])['repositories'] == [created]
assert created['encryptionConfiguration'] == {'encryptionType': 'AES256'}, created
assert created['imageScanningConfiguration'] == {'scanOnPush': True} and created['imageTagMutability'] == 'IMMUTABLE'
assert read('list_tags_for_resource', resourceArn=arn)['tags'] == [{'Key': 'a', 'Value': 'b'}]
except_dev = [{'filterType': 'WILDCARD', 'filter': 'dev-*'}]
ecr.put_image_tag_mutability(**app, imageTagMutability='IMMUTABLE_WITH_EXCLUSION', imageTagMutabilityExclusionFilters=except_dev)
ecr.put_image_scanning_configuration(**app, imageScanningConfiguration={'scanOnPush': False})
ecr.untag_resource(resourceArn=arn, tagKeys=['a'])
ecr.tag_resource(resourceArn=arn, tags=[{'Key': 'c', 'Value': 'd'}])
updated = read('describe_repositories', repositoryNames=['tf/app'])['repositories'][0]
assert updated == created | {
    'imageTagMutability': 'IMMUTABLE_WITH_EXCLUSION', 'imageTagMutabilityExclusionFilters': except_dev,
    'imageScanningConfiguration': {'scanOnPush': False}}, updated
assert read('list_tags_for_resource', resourceArn=arn)['tags'] == [{'Key': 'c', 'Value': 'd'}]

# aws_ecr_repository_policy
for action in ['ecr:BatchGetImage', 'ecr:DescribeImages']:
    ecr.set_repository_policy(**app, policyText=allow(action))
    assert json.loads(read('get_repository_policy', **app)['policyText']) == json.loads(allow(action))
ecr.delete_repository_policy(**app, registryId=account)
gone('RepositoryPolicyNotFoundException', 'get_repository_policy', **app)

# aws_ecr_lifecycle_policy
for number in [5, 6]:
    selection = {'tagStatus': 'untagged', 'countType': 'sinceImagePushed', 'countUnit': 'days', 'countNumber': number}
    policy = {'rules': [{'rulePriority': 1, 'description': 'old', 'selection': selection, 'action': {'type': 'expire'}}]}
    ecr.put_lifecycle_policy(**app, lifecyclePolicyText=json.dumps(policy))
    assert json.loads(read('get_lifecycle_policy', **app)['lifecyclePolicyText']) == policy
ecr.delete_lifecycle_policy(**app, registryId=account)
gone('LifecyclePolicyNotFoundException', 'get_lifecycle_policy', **app)

ecr.delete_repository(**app, registryId=account, force=False)
gone('RepositoryNotFoundException', 'describe_repositories', repositoryNames=['tf/app'])

# aws_ecr_registry_policy
everything = f'{arn.rsplit(":", 1)[0]}:repository/*'
for action in ['ecr:ReplicateImage', 'ecr:CreateRepository']:
    ecr.put_registry_policy(policyText=allow(action, everything))
    assert json.loads(read('get_registry_policy')['policyText']) == json.loads(allow(action, everything))
ecr.delete_registry_policy()
gone('RegistryPolicyNotFoundException', 'get_registry_policy')

# aws_ecr_replication_configuration
to_europe = {'destinations': [{'region': 'eu-west-1', 'registryId': account}]}
only_tf = to_europe | {'repositoryFilters': [{'filter': 'tf/', 'filterType': 'PREFIX_MATCH'}]}
for rules in [[to_europe], [only_tf], []]:
    ecr.put_replication_configuration(replicationConfiguration={'rules': rules})
    assert read('describe_registry')['replicationConfiguration'] == {'rules': rules}

# aws_ecr_registry_scanning_configuration
for pattern in ['*', 'tf*']:
    rule = {'scanFrequency': 'SCAN_ON_PUSH', 'repositoryFilters': [{'filter': pattern, 'filterType': 'WILDCARD'}]}
    ecr.put_registry_scanning_configuration(scanType='BASIC', rules=[rule])
    assert read('get_registry_scanning_configuration')['scanningConfiguration'] == {'scanType': 'BASIC', 'rules': [rule]}
ecr.put_registry_scanning_configuration(scanType='BASIC', rules=[])
assert read('get_registry_scanning_configuration')['scanningConfiguration']['rules'] == []

# aws_ecr_account_setting
for value in ['V1', 'V2']:
    ecr.put_account_setting(name='REGISTRY_POLICY_SCOPE', value=value)
    assert read('get_account_setting', name='REGISTRY_POLICY_SCOPE') == {'name': 'REGISTRY_POLICY_SCOPE', 'value': value}

# aws_ecr_pull_through_cache_rule
prefix = {'ecrRepositoryPrefix': 'tf-hub'}
secrets = [sm.create_secret(Name=f'ecr-pullthroughcache/tf{n}', SecretString='{"username":"u","accessToken":"t"}')['ARN'] for n in (1, 2)]
ecr.create_pull_through_cache_rule(**prefix, upstreamRegistryUrl='registry-1.docker.io', credentialArn=secrets[0])
for secret in secrets:
    ecr.update_pull_through_cache_rule(**prefix, credentialArn=secret)
    rule = read('describe_pull_through_cache_rules', ecrRepositoryPrefixes=['tf-hub'])['pullThroughCacheRules'][0]
    assert (rule['credentialArn'], rule['upstreamRegistryUrl'], rule['registryId']) == (secret, 'registry-1.docker.io', account), rule
ecr.delete_pull_through_cache_rule(**prefix, registryId=account)
gone('PullThroughCacheRuleNotFoundException', 'describe_pull_through_cache_rules', ecrRepositoryPrefixes=['tf-hub'])

# aws_ecr_repository_creation_template
wish = {'prefix': 'tf', 'description': 'd', 'imageTagMutability': 'IMMUTABLE', 'appliedFor': ['PULL_THROUGH_CACHE'],
        'encryptionConfiguration': {'encryptionType': 'AES256'}, 'repositoryPolicy': allow('ecr:BatchGetImage'),
        'lifecyclePolicy': json.dumps(policy), 'resourceTags': [{'Key': 'a', 'Value': 'b'}]}
ecr.create_repository_creation_template(**wish)
for change in [{}, {'description': 'e', 'imageTagMutability': 'MUTABLE', 'resourceTags': []}]:
    wish |= change
    ecr.update_repository_creation_template(**wish)
    kept = read('describe_repository_creation_templates', prefixes=['tf'])['repositoryCreationTemplates'][0]
    for member, value in wish.items():
        found = kept.get(member, [] if member == 'resourceTags' else None)
        alike = json.loads(found) == json.loads(value) if member.endswith('Policy') else found == value
        assert alike, (member, found, value)
ecr.delete_repository_creation_template(prefix='tf')
assert read('describe_repository_creation_templates', prefixes=['tf'])['repositoryCreationTemplates'] == []
print('done')
