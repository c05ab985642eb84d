apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
spec:
  # A push is acknowledged with two copies, so even five nodes can spare only one.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "flotilla.selector" (list . "node") | nindent 6 }}
