{{- /* `helm template` cannot see whether the Secrets exist, so a Job generates them, in place of the templates. */}}
{{- if not (include "flotilla.isHelm" .) }}
{{- $name := include "flotilla.name" . }}
{{- /* The Secrets lack the release's label, by which Argo CD may take them for its own. */}}
{{- $labels := merge (dict "app.kubernetes.io/name" "flotilla") (include "flotilla.commonLabels" . | fromJson) }}
{{- $env := dict "LABELS" (omit $labels "app.kubernetes.io/instance" | toJson) }}
{{- $secrets := list }}
{{- if not .Values.existingSecret }}
  {{- $_ := set $env "KEYS_SECRET" (include "flotilla.keysSecret" .) }}
  {{- $secrets = append $secrets $env.KEYS_SECRET }}
{{- end }}
{{- if eq .Values.tls.mode "internal" }}
  {{- $authorities := include "flotilla.authoritySecrets" . | fromJsonArray }}
  {{- $_ := set $env "TLS_SECRET" (include "flotilla.tlsSecret" .) }}
  {{- $_ := set $env "AUTHORITIES" (join "," $authorities) }}
  {{- $_ := set $env "NAMES" (append (include "flotilla.certificateNames" . | fromJsonArray) "127.0.0.1" | join ",") }}
  {{- $secrets = concat $secrets $authorities (list $env.TLS_SECRET) }}
{{- end }}
{{- $metadata := include "flotilla.metadata" (list . "hook" "-hooks") | fromYaml }}
{{- $_ := set $metadata "annotations" (dict
  "helm.sh/hook" "pre-install,pre-upgrade" "helm.sh/hook-weight" "-1"
  "helm.sh/hook-delete-policy" "before-hook-creation"
) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  - {apiGroups: [batch], resources: [jobs], verbs: [get, list, delete]}
  - {apiGroups: [apps], resources: [statefulsets/scale], resourceNames: [{{ quote $name }}], verbs: [patch]}
  {{- with $secrets }}
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson . }}, verbs: [patch]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ quote $metadata.name }}}
subjects: [{kind: ServiceAccount, name: {{ quote $metadata.name }}, namespace: {{ quote .Release.Namespace }}}]
---
{{ include "flotilla.hook" (dict
  "root" . "step" "prepare" "events" "pre-install,pre-upgrade" "weight" 0 "retries" 4 "env" $env "usesApi" true
) }}
{{- end }}
