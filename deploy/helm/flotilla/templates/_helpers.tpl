{{/* The name of the StatefulSet and the client Service. Its length leaves room for suffixes. */}}
{{- define "flotilla.name" -}}
{{- $default := ternary .Release.Name (printf "%s-flotilla" .Release.Name) (contains "flotilla" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | replace "." "-" | trunc 45 | trimSuffix "-" -}}
{{- end -}}

{{/*
Is not empty if Helm itself installs the chart. Under `helm template`, `lookup` finds nothing, not even an empty list.
*/}}
{{- define "flotilla.isHelm" -}}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}true{{ end -}}
{{- end -}}

{{/* The labels that select the pods of one component. Takes (list $ COMPONENT). */}}
{{- define "flotilla.selector" -}}
app.kubernetes.io/name: flotilla
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* As JSON. Here and elsewhere, a value may be missing because --reuse-values takes those of an older chart. */}}
{{- define "flotilla.commonLabels" -}}
{{- .Values.commonLabels | default dict | toJson -}}
{{- end -}}

{{/* Takes (list $ COMPONENT). The chart's own labels override the user's. */}}
{{- define "flotilla.labels" -}}
{{- $ := first . -}}
{{- $release := dict
  "app.kubernetes.io/version" $.Chart.AppVersion
  "app.kubernetes.io/managed-by" $.Release.Service
  "helm.sh/chart" (printf "%s-%s" $.Chart.Name $.Chart.Version | replace "+" "_")
-}}
{{- $common := include "flotilla.commonLabels" $ | fromJson -}}
{{- merge (include "flotilla.selector" . | fromYaml) $release $common | toYaml -}}
{{- end -}}

{{/* Takes (list $ COMPONENT). */}}
{{- define "flotilla.podLabels" -}}
{{- $ := first . -}}
{{- $common := include "flotilla.commonLabels" $ | fromJson -}}
{{- merge (include "flotilla.selector" . | fromYaml) ($.Values.podLabels | default dict) $common | toYaml -}}
{{- end -}}

{{/* The name of the nodes' service account, or nothing for the namespace's default one. */}}
{{- define "flotilla.serviceAccount" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if $account.name }}{{ $account.name }}{{ else if $account.create }}{{ include "flotilla.name" . }}{{ end -}}
{{- end -}}

{{/* A resource's name, namespace and labels. Takes (list $ COMPONENT NAME_SUFFIX). */}}
{{- define "flotilla.metadata" -}}
{{- $ := first . -}}
name: {{ print (include "flotilla.name" $) (last .) | quote }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "flotilla.labels" (initial .) | nindent 2 }}
{{- end -}}

{{/* The settings that all containers share. */}}
{{- define "flotilla.container" -}}
{{- $image := .Values.image -}}
{{- $repository := required "set image.repository to where you pushed Flotilla's image" $image.repository -}}
{{- $version := print ":" ($image.tag | default .Chart.AppVersion) -}}
{{- with $image.digest }}{{ $version = print "@" . }}{{ end -}}
image: {{ print $repository $version | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end -}}

{{/* Quotes a container's argument or variable. Kubernetes would otherwise expand $(NAME) and shorten $$ in it. */}}
{{- define "flotilla.literal" -}}
{{- . | replace "$" "$$" | toJson -}}
{{- end -}}

{{- define "flotilla.keysSecret" -}}
{{- .Values.existingSecret | default (printf "%s-keys" (include "flotilla.name" .)) -}}
{{- end -}}

{{- define "flotilla.tlsSecret" -}}
{{- ternary .Values.tls.secretName (printf "%s-tls" (include "flotilla.name" .)) (eq .Values.tls.mode "secret") -}}
{{- end -}}

{{/* The Secrets of the chart's CAs, as a JSON list. The first CA signs. */}}
{{- define "flotilla.authoritySecrets" -}}
{{- $secrets := list -}}
{{- range .Values.tls.authorities | default (list "ca") -}}
  {{- $secrets = append $secrets (printf "%s-%s" (include "flotilla.name" $) .) -}}
{{- end -}}
{{- toJson $secrets -}}
{{- end -}}

{{- define "flotilla.serviceHost" -}}
{{- include "flotilla.name" . }}.{{ .Release.Namespace }}.svc
{{- end -}}

{{- define "flotilla.serviceUrl" -}}
https://{{ include "flotilla.serviceHost" . }}:{{ int .Values.service.port }}
{{- end -}}

{{- define "flotilla.headlessHost" -}}
{{- include "flotilla.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The domain of the pods' names. */}}
{{- define "flotilla.podDomain" -}}
{{- .Values.region.peerDomain | default (include "flotilla.headlessHost" .) -}}
{{- end -}}

{{/*
What precedes a pod's name in its node's name. Releases in two Kubernetes clusters often have the same pod names, and a
new node would replace an unreachable member of the same name.
*/}}
{{- define "flotilla.nodePrefix" -}}
{{- if .Values.region.join }}{{ .Values.region.name }}-{{ end -}}
{{- end -}}

{{/* The names under which clients reach the Service, as a JSON list. */}}
{{- define "flotilla.hosts" -}}
{{- $name := include "flotilla.name" . -}}
{{- $service := include "flotilla.serviceHost" . -}}
{{- $hosts := list $service (print $service "." .Values.clusterDomain) (trimSuffix ".svc" $service) $name -}}
{{- if .Values.ingress.enabled }}{{ $hosts = append $hosts .Values.ingress.host }}{{ end -}}
{{- concat $hosts (.Values.hosts | default list) | uniq | toJson -}}
{{- end -}}

{{/* The names in the certificate, as a JSON list. `localhost` serves `kubectl port-forward`. */}}
{{- define "flotilla.certificateNames" -}}
{{- $pods := printf "*.%s" (include "flotilla.podDomain" .) -}}
{{- concat (include "flotilla.hosts" . | fromJsonArray) (list $pods "localhost") | toJson -}}
{{- end -}}

{{/* The rules that are not null, as a JSON object. */}}
{{- define "flotilla.rules" -}}
{{- $rules := dict -}}
{{- range $prefix, $rule := .Values.rules }}{{ if $rule }}{{ $_ := set $rules $prefix $rule }}{{ end }}{{ end -}}
{{- toJson $rules -}}
{{- end -}}
