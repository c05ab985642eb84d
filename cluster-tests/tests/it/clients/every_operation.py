"""Calls every ECR operation that the client knows with valid input, and checks each response against the model.

CLIENT selects the model and parsers: `boto3`, or `aws` for the ones bundled with the AWS CLI."""
import base64, hashlib, json, os
import boto3
from awscli.botocore.session import Session

whose = os.environ['CLIENT']
client = {'boto3': boto3.client, 'aws': Session().create_client}[whose]
ecr = client('ecr')
account = client('sts').get_caller_identity()['Account']
called = set()


def call(method, refused=None, **arguments):
    """Calls an operation and returns its response. `refused` is the expected error code, if any."""
    called.add(ecr.meta.method_to_api_mapping[method])
    try:
        answer = getattr(ecr, method)(**arguments)
    except ecr.exceptions.ClientError as error:
        assert error.response['Error']['Code'] == refused, (method, error)
        return None
    assert refused is None, f'{method} was to be refused with {refused}'
    return answer


def allow(action, resource=None):
    statement = {'Sid': 'A', 'Effect': 'Allow', 'Principal': '*', 'Action': [action]}
    return json.dumps({'Version': '2012-10-17', 'Statement': [statement | ({'Resource': resource} if resource else {})]})


# Repositories.
app = 'every/app'
arn = call('create_repository', repositoryName=app, tags=[{'Key': 'a', 'Value': 'b'}])['repository']['repositoryArn']
assert call('describe_repositories', repositoryNames=[app])['repositories'][0]['repositoryArn'] == arn
call('tag_resource', resourceArn=arn, tags=[{'Key': 'c', 'Value': 'd'}])
call('untag_resource', resourceArn=arn, tagKeys=['a'])
assert call('list_tags_for_resource', resourceArn=arn)['tags'] == [{'Key': 'c', 'Value': 'd'}]
assert call('put_image_tag_mutability', repositoryName=app, imageTagMutability='MUTABLE')['imageTagMutability'] == 'MUTABLE'
call('put_image_scanning_configuration', repositoryName=app, imageScanningConfiguration={'scanOnPush': False})
assert call('batch_get_repository_scanning_configuration', repositoryNames=[app])['scanningConfigurations']
policy = allow('ecr:BatchGetImage')
call('set_repository_policy', repositoryName=app, policyText=policy)
assert json.loads(call('get_repository_policy', repositoryName=app)['policyText']) == json.loads(policy)
call('delete_repository_policy', repositoryName=app)
call('get_repository_policy', 'RepositoryPolicyNotFoundException', repositoryName=app)

# Push an image layer by layer.
def upload(blob):
    digest = 'sha256:' + hashlib.sha256(blob).hexdigest()
    begun = call('initiate_layer_upload', repositoryName=app)
    part = {'partFirstByte': 0, 'partLastByte': len(blob) - 1, 'layerPartBlob': blob}
    assert call('upload_layer_part', repositoryName=app, uploadId=begun['uploadId'], **part)['lastByteReceived'] == len(blob) - 1
    done = call('complete_layer_upload', repositoryName=app, uploadId=begun['uploadId'], layerDigests=[digest])
    assert done['layerDigest'] == digest
    return {'digest': digest, 'size': len(blob)}


config = upload(b'{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":[]}}')
layer = upload(b'every operation' * 1000)
manifest = json.dumps({
    'schemaVersion': 2, 'mediaType': 'application/vnd.oci.image.manifest.v1+json',
    'config': config | {'mediaType': 'application/vnd.oci.image.config.v1+json'},
    'layers': [layer | {'mediaType': 'application/vnd.oci.image.layer.v1.tar'}],
})
put = call('put_image', repositoryName=app, imageManifest=manifest, imageTag='v1')['image']
image = {'imageDigest': put['imageId']['imageDigest']}
held = call('batch_check_layer_availability', repositoryName=app, layerDigests=[layer['digest']])['layers'][0]
assert held['layerAvailability'] == 'AVAILABLE'
assert call('get_download_url_for_layer', repositoryName=app, layerDigest=layer['digest'])['downloadUrl'].startswith('http')
assert call('batch_get_image', repositoryName=app, imageIds=[image])['images'][0]['imageManifest'] == manifest
assert call('list_images', repositoryName=app)['imageIds'] == [image | {'imageTag': 'v1'}]
assert call('describe_images', repositoryName=app)['imageDetails'][0]['imageTags'] == ['v1']
assert call('list_image_referrers', repositoryName=app, subjectId=image)['referrers'] == []
call('update_image_storage_class', repositoryName=app, imageId=image, targetStorageClass='ARCHIVE')
call('update_image_storage_class', repositoryName=app, imageId=image, targetStorageClass='STANDARD')

# Lifecycle policies.
rule = {'rulePriority': 1, 'selection': {'tagStatus': 'any', 'countType': 'imageCountMoreThan', 'countNumber': 9}, 'action': {'type': 'expire'}}
call('put_lifecycle_policy', repositoryName=app, lifecyclePolicyText=json.dumps({'rules': [rule]}))
assert json.loads(call('get_lifecycle_policy', repositoryName=app)['lifecyclePolicyText']) == {'rules': [rule]}
call('start_lifecycle_policy_preview', repositoryName=app)
ecr.get_waiter('lifecycle_policy_preview_complete').wait(repositoryName=app)
assert call('get_lifecycle_policy_preview', repositoryName=app)['previewResults'] == []
call('delete_lifecycle_policy', repositoryName=app)

# The registry.
call('put_registry_policy', policyText=allow('ecr:ReplicateImage', f'{arn.rsplit(":", 1)[0]}:repository/*'))
assert call('get_registry_policy')['registryId'] == account
call('delete_registry_policy')
assert call('describe_registry')['registryId'] == account
name = 'BASIC_SCAN_TYPE_VERSION'
value = call('get_account_setting', name=name)['value']
assert call('put_account_setting', name=name, value=value)['value'] == value
call('put_registry_scanning_configuration', scanType='BASIC', rules=[])
assert call('get_registry_scanning_configuration')['scanningConfiguration']['scanType'] == 'BASIC'
role = f'arn:aws:iam::{account}:role/scanner'
call('register_pull_time_update_exclusion', principalArn=role)
assert call('list_pull_time_update_exclusions')['pullTimeUpdateExclusions'] == [role]
call('deregister_pull_time_update_exclusion', principalArn=role)
assert base64.b64decode(call('get_authorization_token')['authorizationData'][0]['authorizationToken']).startswith(b'AWS:')

# Rules and templates.
prefix = {'ecrRepositoryPrefix': 'every-hub'}
call('create_pull_through_cache_rule', upstreamRegistryUrl='registry-1.docker.io', **prefix)
assert call('describe_pull_through_cache_rules', ecrRepositoryPrefixes=['every-hub'])['pullThroughCacheRules']
secret = client('secretsmanager').create_secret(
    Name=f'ecr-pullthroughcache/{whose}', SecretString='{"username":"u","accessToken":"t"}')
call('update_pull_through_cache_rule', credentialArn=secret['ARN'], **prefix)
assert 'isValid' in call('validate_pull_through_cache_rule', **prefix)
call('delete_pull_through_cache_rule', **prefix)
call('create_repository_creation_template', prefix='every', appliedFor=['PULL_THROUGH_CACHE'])
call('update_repository_creation_template', prefix='every', description='x')
assert call('describe_repository_creation_templates', prefixes=['every'])['repositoryCreationTemplates'][0]['description'] == 'x'
call('delete_repository_creation_template', prefix='every')

# Replication, with no rules configured.
call('put_replication_configuration', replicationConfiguration={'rules': []})
call('describe_image_replication_status', repositoryName=app, imageId=image)
call('start_replication_backfill', 'InvalidParameterException', destination={'region': 'eu-west-1', 'registryId': account})
call('list_replication_backfills')
call('describe_replication_backfill_results', 'ReplicationBackfillNotFoundException', replicationBackfillId='0' * 8 + '-0000-0000-0000-' + '0' * 12)
call('stop_replication_backfill', 'ReplicationBackfillNotFoundException', replicationBackfillId='0' * 8 + '-0000-0000-0000-' + '0' * 12)

# Scanning and signing can be configured but are not performed, and the errors say so.
call('start_image_scan', 'ValidationException', repositoryName=app, imageId=image)
call('describe_image_scan_findings', 'ScanNotFoundException', repositoryName=app, imageId=image)
call('get_signing_configuration', 'SigningConfigurationNotFoundException')
call('put_signing_configuration', signingConfiguration={'rules': []})
call('describe_image_signing_status', repositoryName=app, imageId=image)
call('delete_signing_configuration')

call('batch_delete_image', repositoryName=app, imageIds=[image])
assert call('delete_repository', repositoryName=app, force=True)['repository']['repositoryName'] == app

missing = set(ecr.meta.service_model.operation_names) - called
assert not missing, f'not called: {sorted(missing)}'
