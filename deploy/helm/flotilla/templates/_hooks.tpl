{{/*
A Job that runs one step of files/hooks.sh as root of the cluster. Takes a dict with `root`, `step`, `events`, `weight`,
`retries`, `env` (names and values) and `logins` (names of Secrets).
*/}}
{{- define "flotilla.hook" -}}
{{- $ := .root -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "flotilla.metadata" (list $ "hook" (print "-" .step)) | nindent 2 }}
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
        {{- merge (include "flotilla.selector" (list $ "hook") | fromYaml) $.Values.podLabels | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The script changes nothing that a later run could not finish.
      terminationGracePeriodSeconds: 1
      securityContext: {{ toJson $.Values.podSecurityContext }}
      imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
      nodeSelector: {{ toJson $.Values.nodeSelector }}
      tolerations: {{ toJson $.Values.tolerations }}
      containers:
        - name: {{ .step }}
          {{- include "flotilla.container" $ | nindent 10 }}
          command: [sh, -c, {{ include "flotilla.literal" ($.Files.Get "files/hooks.sh") }}, hooks.sh, {{ .step }}]
          env:
            - name: FLOTILLA_ENDPOINT
              value: {{ $.Values.hooks.endpoint | default (include "flotilla.serviceUrl" $) | quote }}
            - name: AWS_REGION
              value: {{ quote $.Values.region.name }}
            - name: AWS_SHARED_CREDENTIALS_FILE
              value: /etc/flotilla/keys/credentials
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
            optional: {{ hasPrefix "pre-" .events }}
        {{- include "flotilla.caVolume" $ | nindent 8 }}
        {{- range $index, $_ := .logins }}
        - name: login-{{ $index }}
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
{{- end -}}

{{/* A volume with ca.crt, but not the key, of the TLS Secret. It is empty if the certificate is from a public CA. */}}
{{- define "flotilla.caVolume" -}}
- name: ca
  secret:
    secretName: {{ include "flotilla.tlsSecret" . | quote }}
    items: [{key: ca.crt, path: ca.crt}]
    optional: true
{{- end -}}
