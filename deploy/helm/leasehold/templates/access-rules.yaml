{{/* The access file of `secure`. A JSON string, or a list of them, is also valid TOML. */}}
{{- define "leasehold.rules" }}
{{- $teams := .Values.teams }}{{ $oidc := $teams.oidc }}
{{- $use := "hold inspect read write" }}{{ $all := "admin force inspect hold read write" }}
{{- $rules := list (list "cn:operator" (list "") $all) (list "cn:backup" (list "") "backup") }}
{{- if .Values.store.enabled }}{{ $rules = append $rules (list "cn:store" (list "") "store") }}{{ end }}
{{- range $name, $prefixes := .Values.applications }}{{ $rules = append $rules (list (print "cn:" $name) $prefixes $use) }}{{ end }}
{{- if $teams.enabled }}{{ $rules = append $rules (list "jwt:k8s:system:serviceaccount:{namespace}:*" (list $teams.prefix) $use) }}{{ end }}
{{- with $oidc.teamGroup }}{{ $rules = append $rules (list (print "group:oidc:" .) (list $teams.prefix) $use) }}{{ end }}
{{- with $oidc.operatorGroup }}{{ $rules = append $rules (list (print "group:oidc:" .) (list "") $all) }}{{ end }}
{{- range $rules -}}
[[rule]]
principals = [{{ first . | toRawJson }}]
resources = {{ index . 1 | toStrings | toRawJson }}
may = {{ last . | splitList " " | toJson }}
{{ end }}
{{- if $teams.enabled -}}
[[issuer]]
name = "k8s"
audience = "{{ include "leasehold.audience" . }}"
keys = "kubernetes"
{{ end }}
{{- if $oidc.url -}}
[[issuer]]
name = "oidc"
audience = {{ toRawJson $oidc.audience }}
keys = {{ toRawJson $oidc.url }}
groups_claim = {{ toRawJson $oidc.groupsClaim }}
{{ if $oidc.ca -}}
ca = "/etc/leasehold/access/oidc-ca.crt"
{{ end }}
{{- end }}
{{- range $prefix, $size := .Values.quotas -}}
[[quota]]
prefix = {{ toRawJson $prefix }}
bytes = {{ toRawJson $size }}
{{ end }}
{{- end }}

{{- include "leasehold.check" . }}
{{- if include "leasehold.writesRules" . }}
apiVersion: v1
kind: Secret
{{ include "leasehold.metadata" (list . "-rules") }}
data:
  access.toml: {{ include "leasehold.rules" . | b64enc }}
  {{- if .Values.teams.enabled }}
  oidc-ca.crt: {{ .Values.teams.oidc.ca | default "\n" | b64enc }}
  {{- end }}
{{- end }}
