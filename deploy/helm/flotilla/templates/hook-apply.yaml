{{- /* Rules, templates and gates belong to the whole cluster, so only the release that creates it applies them. */}}
{{- if not .Values.region.join }}
{{- $resources := deepCopy (.Values.extraResources | default dict) }}
{{- $parameters := dict }}
{{- $logins := list }}
{{- $loginLines := list }}
{{- $optionLines := list }}

{{- range $prefix, $rule := include "flotilla.rules" . | fromJson }}
  {{- /* A logical id has only letters and digits. The hash keeps the prefixes a-b and ab apart. */}}
  {{- $id := printf "Rule%s%s" (regexReplaceAll "[^A-Za-z0-9]" $prefix "") (sha256sum $prefix | trunc 6) }}
  {{- $properties := dict "EcrRepositoryPrefix" $prefix "UpstreamRegistryUrl" $rule.upstream }}
  {{- with $rule.upstreamPrefix }}{{ $_ := set $properties "UpstreamRepositoryPrefix" . }}{{ end }}
  {{- with $rule.loginSecret }}
    {{- $parameter := printf "%sLogin" $id }}
    {{- $_ := set $parameters $parameter (dict "Type" "String") }}
    {{- $_ := set $properties "CredentialArn" (dict "Ref" $parameter) }}
    {{- $logins = append $logins . }}
    {{- /* A new upstream's login gets a new secret, or the rule would first send it to the former upstream. */}}
    {{- $name := printf "helm/%s/%s" $prefix (sha256sum $rule.upstream | trunc 8) }}
    {{- $loginLines = append $loginLines (printf "%s %s %s" $name . $parameter) }}
  {{- end }}
  {{- $_ := set $resources $id (dict "Type" "AWS::ECR::PullThroughCacheRule" "Properties" $properties) }}

  {{- /* Every option is given, so that one which leaves the values returns to its default. */}}
  {{- $words := list $prefix (printf "--prefetch=%s" ($rule.prefetch | default "pulled")) }}
  {{- range list "mirror" "anonymous" "allowPush" "offline" }}
    {{- $words = append $words (printf "--%s=%t" (kebabcase .) (dig . false $rule)) }}
  {{- end }}
  {{- range list "allow" "deny" }}
    {{- $globs := dig . list $rule }}
    {{- $words = append $words (ternary (printf "--no-%s" .) (printf "--%s=%s" . (join "," $globs)) (empty $globs)) }}
  {{- end }}
  {{- $optionLines = append $optionLines (join " " $words) }}
{{- end }}

{{- range $prefix, $template := .Values.templates }}
  {{- if $template }}
    {{- $id := printf "Template%s%s" (regexReplaceAll "[^A-Za-z0-9]" $prefix "") (sha256sum $prefix | trunc 6) }}
    {{- $properties := merge (dict "Prefix" $prefix) $template }}
    {{- $_ := set $resources $id (dict "Type" "AWS::ECR::RepositoryCreationTemplate" "Properties" $properties) }}
  {{- end }}
{{- end }}

{{- range $scope, $gate := .Values.gates }}
  {{- if $gate }}
    {{- $id := printf "Gate%s%s" (regexReplaceAll "[^A-Za-z0-9]" $scope "") (sha256sum $scope | trunc 6) }}
    {{- $properties := set (deepCopy $gate) "Scope" $scope }}
    {{- $_ := set $resources $id (dict "Type" "Flotilla::Registry::Gate" "Properties" $properties) }}
  {{- end }}
{{- end }}

{{- $env := dict
  "TEMPLATE" (dict "Parameters" $parameters "Resources" $resources | toJson)
  "LOGINS" (join "\n" $loginLines)
  "RULE_OPTIONS" (join "\n" $optionLines)
}}
{{- /* The retries cover a rule that needs a change of the configuration, which takes a while to reach the pods. */}}
{{ include "flotilla.hook" (dict
  "root" . "step" "apply" "events" "post-install,post-upgrade,post-rollback" "weight" 2
  "retries" (ternary 6 4 (empty (include "flotilla.isHelm" .)))
  "env" $env "logins" (uniq $logins)
) }}
{{- end }}
