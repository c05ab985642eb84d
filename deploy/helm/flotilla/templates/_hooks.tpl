{{/*
A Job that runs one step of files/hooks.sh. Takes a dict with `root`, `step`, `events`, `weight`, `retries`, `env`
(names and values), `logins` (names of Secrets) and `usesApi` (whether the step needs Kubernetes' API without Helm).
*/}}
{{- define "flotilla.hook" -}}
{{- $ := .root -}}
{{- $pod := include "flotilla.hookPod" . -}}
{{- $metadata := include "flotilla.metadata" (list $ "hook" (print "-" .step)) | fromYaml -}}
{{- if not (include "flotilla.isHelm" $) -}}
  {{- /* kubectl cannot change a Job, and runs it once under its name. So each rendering has names of its own. */ -}}
  {{- $chart := print $.Chart.Version ($.Files.Get "files/hooks.sh") -}}
  {{- $rendering := print (toJson $.Values) $chart | sha256sum | trunc 16 -}}
  {{- $_ := set $metadata.labels "flotilla/rendering" $rendering -}}
  {{- $_ := set $metadata "name" (printf "%s-%s" $metadata.name (print $rendering $pod | sha256sum | trunc 8)) -}}
{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- toYaml $metadata | nindent 2 }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-weight: {{ quote .weight }}
    # A failed Job stays, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: {{ .retries }}
  # Exit code 2 means wrong input, which no retry would mend.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {operator: In, values: [2]}
  activeDeadlineSeconds: {{ int $.Values.hooks.timeoutSeconds }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "flotilla.podLabels" (list $ "hook") | nindent 8 }}
    spec:
      {{- $pod | nindent 6 }}
{{- end -}}

{{/* The spec of a pod that runs one step as root of the cluster. Takes the same dict as flotilla.hook. */}}
{{- define "flotilla.hookPod" -}}
{{- $ := .root -}}
{{- $isEarly := hasPrefix "pre-" .events -}}
restartPolicy: Never
{{- if and .usesApi (not (include "flotilla.isHelm" $)) }}
serviceAccountName: {{ include "flotilla.name" $ }}-hooks
automountServiceAccountToken: true
{{- else }}
automountServiceAccountToken: false
{{- end }}
enableServiceLinks: false
# The script changes nothing that a later run could not finish.
terminationGracePeriodSeconds: 1
securityContext: {{ toJson $.Values.podSecurityContext }}
imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
nodeSelector: {{ toJson $.Values.nodeSelector }}
tolerations: {{ toJson $.Values.tolerations }}
containers:
  - name: {{ .step }}
    {{- include "flotilla.container" $ | nindent 4 }}
    command: [sh, -c, {{ include "flotilla.literal" ($.Files.Get "files/hooks.sh") }}, hooks.sh, {{ .step }}]
    env:
      - name: FLOTILLA_ENDPOINT
        value: {{ $.Values.hooks.endpoint | default (include "flotilla.serviceUrl" $) | quote }}
      - name: AWS_REGION
        value: {{ quote $.Values.region.name }}
      - name: AWS_SHARED_CREDENTIALS_FILE
        value: /etc/flotilla/keys/credentials
      - name: JOB
        valueFrom: {fieldRef: {fieldPath: "metadata.labels['job-name']"}}
      {{- range $name, $value := .env }}
      - name: {{ $name }}
        value: {{ include "flotilla.literal" (toString $value) }}
      {{- end }}
    resources:
      requests: {cpu: 10m, memory: 32Mi}
      limits: {memory: 256Mi}
    volumeMounts:
      - {name: keys, mountPath: /etc/flotilla/keys, readOnly: true}
      - {name: ca, mountPath: /etc/flotilla/ca, readOnly: true}
      {{- range $index, $_ := .logins }}
      - {name: login-{{ $index }}, mountPath: /etc/flotilla/logins/{{ . }}, readOnly: true}
      {{- end }}
volumes:
  # This is optional because a Job that runs before an upgrade may name a Secret that the upgrade creates.
  - name: keys
    secret:
      secretName: {{ include "flotilla.keysSecret" $ | quote }}
      items: [{key: credentials, path: credentials}]
      defaultMode: 0440
      optional: {{ $isEarly }}
  {{- include "flotilla.caVolume" (list $ $isEarly) | nindent 2 }}
  {{- range $index, $_ := .logins }}
  - name: login-{{ $index }}
    secret: {secretName: {{ quote . }}, defaultMode: 0440}
  {{- end }}
{{- end -}}

{{/* The variables that tell a step which nodes are this release's, as JSON. */}}
{{- define "flotilla.nodesEnv" -}}
{{- $prefix := printf "%s%s-" (include "flotilla.nodePrefix" .) (include "flotilla.name" .) -}}
{{- dict "NODE_PREFIX" $prefix "REPLICAS" (int .Values.replicas | toString) | toJson -}}
{{- end -}}

{{/*
A volume with ca.crt, but not the key, of the TLS Secret. It is empty if the certificate is from a public CA. Takes
(list $ IS_EARLY), where a pod is early if it must start before the chart's Secrets exist.
*/}}
{{- define "flotilla.caVolume" -}}
{{- $ := first . -}}
- name: ca
  secret:
    secretName: {{ include "flotilla.tlsSecret" $ | quote }}
    items: [{key: ca.crt, path: ca.crt}]
    optional: {{ or (last .) (ne $.Values.tls.mode "internal") }}
{{- end -}}
