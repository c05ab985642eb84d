{{- if .Values.networkPolicy.enabled }}
{{- $policy := .Values.networkPolicy }}
{{- $nodes := dict "matchLabels" (include "flotilla.selector" (list . "node") | fromYaml) }}
{{- $hooks := dict "matchLabels" (include "flotilla.selector" (list . "hook") | fromYaml) }}
{{- $reporter := dict "matchLabels" (include "flotilla.selector" (list . "reporter") | fromYaml) }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
spec:
  podSelector: {{ toJson $nodes }}
  # Egress stays open: upstreams have no fixed addresses, and the node checks each destination itself.
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 5100, protocol: UDP}]
      from: {{ append ($policy.peers | default list) (dict "podSelector" $nodes) | toJson }}
    - ports: [{port: 5000}, {port: 5001}]
      {{- with $policy.clients }}
      from: {{ concat . (list (dict "podSelector" $reporter) (dict "podSelector" $hooks)) | toJson }}
      {{- end }}
    - ports: [{port: 9100}]
      from: {{ $policy.monitoring | default (list (dict "namespaceSelector" dict)) | toJson }}
{{- end }}
