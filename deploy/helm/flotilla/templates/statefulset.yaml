{{- $name := include "flotilla.name" . }}
{{- $config := include "flotilla.config" . | fromJson }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-headless
  # The cluster is created only once all seeds run. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ int .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "flotilla.selector" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "flotilla.podLabels" (list . "node") | nindent 8 }}
      annotations:
        checksum/config: {{ (include "flotilla.configParts" . | fromJson).rolling | toJson | sha256sum | quote }}
        {{- /* A cloud gives a pod the identity that these annotations name only when the pod is created. */}}
        {{- with (.Values.serviceAccount).annotations }}
        checksum/service-account: {{ toJson . | sha256sum | quote }}
        {{- end }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- with include "flotilla.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      # The variables of a Service named flotilla would look like configuration keys.
      enableServiceLinks: false
      # The node needs the delay and the timeout of its drain, and up to 10 s for other nodes.
      {{- $drain := addf (dig "drain_delay_seconds" 5 $config.http) (dig "drain_timeout_seconds" 30 $config.http) }}
      terminationGracePeriodSeconds: {{ add $drain 25 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      affinity: {{ toJson .Values.affinity }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "flotilla.selector" (list $ "node") | nindent 14 }}
        {{- end }}
        {{- end }}
      {{- if (.Values.restore).from }}
      initContainers:
        {{- include "flotilla.restoreContainer" . | nindent 8 }}
      {{- end }}
      containers:
        - name: flotilla
          {{- include "flotilla.container" . | nindent 10 }}
          args: [serve]
          env:
            {{- include "flotilla.nodeEnv" . | nindent 12 }}
          ports:
            - {name: https, containerPort: 5000}
            - {name: https-mirror, containerPort: 5001}
            - {name: peer, containerPort: 5100, protocol: UDP}
            - {name: admin, containerPort: 9100}
          # A node may wait long for the other seeds, or check its state after a crash.
          startupProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 900
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            {{- include "flotilla.nodeMounts" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ quote $name }}}
        - name: keys
          secret: {secretName: {{ include "flotilla.keysSecret" . | quote }}, defaultMode: 0440}
        - name: tls
          secret: {secretName: {{ include "flotilla.tlsSecret" . | quote }}, defaultMode: 0440}
        # Encrypted images are scanned here, and the default of 64 MB is too small for them.
        - name: memory
          emptyDir: {medium: Memory}
        {{- range include "flotilla.secretFiles" . | fromJsonArray }}
        - name: {{ .volume }}
          secret: {secretName: {{ quote .secret }}, items: [{key: {{ .key }}, path: {{ .key }}}], defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size | quote }}
