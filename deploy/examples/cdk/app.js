// Cache rules for three upstream registries. `npx cdk synth` writes cdk.out, and `flotilla apply -f cdk.out` applies
// it.
const { App, CfnOutput, Stack } = require('aws-cdk-lib');
const { CfnPullThroughCacheRule } = require('aws-cdk-lib/aws-ecr');

const app = new App();
const stack = new Stack(app, 'ImageCache');

const upstreams = {
  DockerHub: { ecrRepositoryPrefix: 'hub', upstreamRegistryUrl: 'registry-1.docker.io' },
  Quay: { ecrRepositoryPrefix: 'red-hat-quay', upstreamRegistryUrl: 'quay.io' },
  Kubernetes: { ecrRepositoryPrefix: 'kubernetes', upstreamRegistryUrl: 'registry.k8s.io' },
};

for (const [id, properties] of Object.entries(upstreams)) {
  const rule = new CfnPullThroughCacheRule(stack, id, properties);
  new CfnOutput(stack, `${id}Prefix`, { value: rule.ref });
}
