apiVersion: v2
name: flotilla
description: A clustered container registry and pull-through cache with the API of Amazon ECR
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.27.0-0"
