{{- /* With reporter.endpoint, this file needs no other resource, so other clusters can apply it alone. */}}
{{- $reporter := .Values.reporter | default dict }}
{{- if $reporter.enabled }}
{{- $metadata := include "flotilla.metadata" (list . "reporter" "-images") | fromYaml }}
{{- /* A ClusterRole has no namespace, so its name must tell releases in different ones apart. */}}
{{- $role := dict "name" (printf "%s-%s" $metadata.name .Release.Namespace) "labels" $metadata.labels }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- toYaml $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- toYaml $role | nindent 2 }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [apps], resources: [deployments, statefulsets, daemonsets], verbs: [list]}
  - {apiGroups: [batch], resources: [jobs, cronjobs], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- toYaml $role | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ quote $role.name }}}
subjects: [{kind: ServiceAccount, name: {{ quote $metadata.name }}, namespace: {{ quote .Release.Namespace }}}]
---
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- toYaml $metadata | nindent 2 }}
spec:
  schedule: "*/5 * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      # The next Job is the retry.
      backoffLimit: 0
      activeDeadlineSeconds: 900
      template:
        metadata:
          labels:
            {{- include "flotilla.podLabels" (list . "reporter") | nindent 12 }}
        spec:
          restartPolicy: Never
          serviceAccountName: {{ quote $metadata.name }}
          automountServiceAccountToken: true
          enableServiceLinks: false
          securityContext: {{ toJson .Values.podSecurityContext }}
          imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
          nodeSelector: {{ toJson .Values.nodeSelector }}
          tolerations: {{ toJson .Values.tolerations }}
          containers:
            - name: reporter
              {{- include "flotilla.container" . | nindent 14 }}
              command:
                - sh
                - -c
                - |
                  CA=/etc/flotilla/ca/ca.crt
                  [ ! -s "$CA" ] || export AWS_CA_BUNDLE="$CA"
                  exec flotilla in-use report -- "$CLUSTER"
              env:
                - name: CLUSTER
                  value: {{ quote $reporter.cluster }}
                - name: FLOTILLA_ENDPOINT
                  value: {{ $reporter.endpoint | default (include "flotilla.serviceUrl" .) | quote }}
                - name: AWS_SHARED_CREDENTIALS_FILE
                  value: /etc/flotilla/login/credentials
              resources:
                requests: {cpu: 10m, memory: 64Mi}
                limits: {memory: 512Mi}
              volumeMounts:
                - {name: login, mountPath: /etc/flotilla/login, readOnly: true}
                {{- if or $reporter.caSecret (not $reporter.endpoint) }}
                - {name: ca, mountPath: /etc/flotilla/ca, readOnly: true}
                {{- end }}
          volumes:
            - name: login
              secret:
                secretName: {{ quote $reporter.loginSecret }}
                items: [{key: credentials, path: credentials}]
                defaultMode: 0440
            {{- if $reporter.caSecret }}
            - name: ca
              secret: {secretName: {{ quote $reporter.caSecret }}, items: [{key: ca.crt, path: ca.crt}]}
            {{- else if not $reporter.endpoint }}
            {{- include "flotilla.caVolume" (list . false) | nindent 12 }}
            {{- end }}
{{- end }}
