{{- /* Without Helm, hook-prepare.yaml generates this Secret. */}}
{{- if and (not .Values.existingSecret) (include "flotilla.isHelm" .) }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "flotilla.keysSecret" .) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotilla.metadata" (list . "node" "-keys") | nindent 2 }}
  annotations:
    # The volumes outlive the release, and the cluster on them accepts only these keys.
    helm.sh/resource-policy: keep
# The cluster reads root's keys only when it is created, so other keys in this Secret would not work.
immutable: true
data:
  {{- if $existing }}
  {{- toYaml $existing.data | nindent 2 }}
  {{- else }}
  {{- $id := print "AKIA" (randAlphaNum 16 | upper) }}
  {{- $credentials := printf "[default]\naws_access_key_id = %s\naws_secret_access_key = %s\n" $id (randAlphaNum 40) }}
  bootstrap-secret: {{ randAlphaNum 48 | b64enc }}
  credentials: {{ b64enc $credentials }}
  {{- end }}
{{- end }}
