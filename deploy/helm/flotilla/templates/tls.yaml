{{- $name := include "flotilla.name" . }}
{{- $names := list }}
{{- $addresses := list "127.0.0.1" }}
{{- range include "flotilla.certificateNames" . | fromJsonArray }}
{{- if regexMatch "^[0-9]+(\\.[0-9]+){3}$" . }}
{{- $addresses = append $addresses . | uniq }}
{{- else }}
{{- $names = append $names . }}
{{- end }}
{{- end }}
{{- if and (eq .Values.tls.mode "internal") (include "flotilla.isHelm" .) }}
{{- /*
The chart has its own CA instead of using http.tls = "internal". The cluster's CA exists only once the nodes run, and
the Jobs and the DaemonSet could not fetch it over a connection that they can verify. Without Helm, hook-prepare.yaml
generates these Secrets.
*/}}
{{- $authorities := list }}
{{- $bundle := "" }}
{{- range $secret := include "flotilla.authoritySecrets" . | fromJsonArray }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" $.Release.Namespace $secret).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA $secret 3650 }}
{{- end }}
{{- $authorities = append $authorities $ca }}
{{- $bundle = printf "%s%s\n" $bundle (trim $ca.Cert) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotilla.metadata" (list $ "node" (trimPrefix $name $secret)) | nindent 2 }}
  annotations:
    # Clients trust this CA, so it must survive a reinstallation.
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
immutable: true
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
{{- end }}
{{- /* Each upgrade issues a certificate for the current names. The nodes load it without a restart. */}}
{{- $certificate := genSignedCert $name $addresses $names 3650 (first $authorities) }}
apiVersion: v1
kind: Secret
metadata:
  {{- include "flotilla.metadata" (list . "node" "-tls") | nindent 2 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ b64enc $bundle }}
  tls.crt: {{ b64enc $certificate.Cert }}
  tls.key: {{ b64enc $certificate.Key }}
{{- else if eq .Values.tls.mode "certManager" }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "flotilla.metadata" (list . "node" "") | nindent 2 }}
spec:
  secretName: {{ include "flotilla.tlsSecret" . | quote }}
  issuerRef: {{ toJson .Values.tls.issuerRef }}
  commonName: {{ $name | quote }}
  dnsNames: {{ toJson $names }}
  ipAddresses: {{ toJson $addresses }}
{{- end }}
