{{- if not .Values.existingSecret }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "flotilla.keysSecret" .) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotilla.metadata" (list . "node" "-keys") | nindent 2 }}
  annotations:
    # The volumes outlive the release, and the cluster on them accepts only these keys.
    helm.sh/resource-policy: keep
# `helm template` cannot look up the existing keys. Applying its new ones must fail rather than overwrite root's keys.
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
