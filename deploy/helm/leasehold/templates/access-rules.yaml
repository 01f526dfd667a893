{{/* The access file of `secure`. A JSON list of strings is also valid TOML. */}}
{{- define "leasehold.rules" }}
{{- $rules := list (list "operator" (list "") "admin force inspect hold read write") (list "backup" (list "") "backup") }}
{{- if .Values.store.enabled }}{{ $rules = append $rules (list "store" (list "") "store") }}{{ end }}
{{- range $name, $prefixes := .Values.applications }}{{ $rules = append $rules (list $name $prefixes "hold inspect read write") }}{{ end }}
{{- range $rules -}}
[[rule]]
principals = ["cn:{{ first . }}"]
resources = {{ index . 1 | toStrings | toRawJson }}
may = {{ last . | splitList " " | toJson }}
{{ end }}
{{- end }}

{{- include "leasehold.check" . }}
{{- if and .Values.secure (eq .Values.accessSecret (print (include "leasehold.name" .) "-rules")) }}
apiVersion: v1
kind: Secret
{{ include "leasehold.metadata" (list . "-rules") }}
data:
  access.toml: {{ include "leasehold.rules" . | b64enc }}
{{- end }}
