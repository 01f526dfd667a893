{{/*
Refuses a port that serves unauthenticated clients, unless the operator has set plainText=true. A NetworkPolicy does not count,
because many network plugins ignore it.
*/}}
{{- define "leasehold.checkPorts" -}}
{{- $v := .Values }}{{ $open := list }}
{{- $ports := list (list "nodes" "tls" "serverSecret") (list "nodes" "peer_tls" "peerSecret") }}
{{- if $v.store.enabled }}{{ $ports = append $ports (list "store" "tls" "serverSecret") }}{{ end }}
{{- range $ports }}
  {{- $settings := (get $v (first .)).settings }}{{ $key := index . 1 }}{{ $path := printf "%s.settings.%s" (first .) $key }}
  {{- $section := ternary (get $settings $key) dict (hasKey $settings $key) }}
  {{- include "leasehold.checkSwitches" (list $path $section) }}
  {{- if not (get $v.tls (last .)) }}
    {{- $open = append $open (printf "tls.%s is empty" (last .)) }}
  {{- else if $section.plain_text }}
    {{- $open = append $open (printf "%s.plain_text is true" $path) }}
  {{- else if dig "require_client_certificate" true $section }}
  {{- else if eq $key "peer_tls" }}
    {{- include "leasehold.fail" (list "%v.require_client_certificate is false, so every pod could connect to the peer port. Remove it from your values." $path) }}
  {{- else if not $v.accessSecret }}
    {{- include "leasehold.fail" (list "%v.require_client_certificate is false, so every pod would be an admin. Remove it, or add access rules with secure=true or accessSecret." $path) }}
  {{- end }}
{{- end }}
{{- if and $open (not $v.plainText) }}
  {{- $reasons := uniq $open | join ", and " }}
  {{- $upgrade := ternary "\nTo keep your earlier values, add --reset-then-reuse-values. A release that runs without TLS needs plainText=true." "" .Release.IsUpgrade }}
  {{- if $v.secure }}
    {{- include "leasehold.fail" (list "In spite of secure=true, every pod could connect without TLS, because %v. Set it to false, or allow this with plainText=true." $reasons) }}
  {{- end }}
  {{- include "leasehold.fail" (list "Every pod could connect without TLS, because %v. Choose one:\n  --set secure=true      TLS and access rules, as in docs/kubernetes.md\n  --set plainText=true   trust every pod that can connect%v" $reasons $upgrade) }}
{{- else if and $v.plainText (not $open) }}
  {{- include "leasehold.fail" (list "plainText=true has no effect, because all ports require TLS. Set plainText=false.") }}
{{- end }}
{{- end }}

{{/*
Takes the path of a section [tls] or [peer_tls], and the section. Turns its two switches into booleans, because a server reads
the string "false" as false, but a template reads it as true.
*/}}
{{- define "leasehold.checkSwitches" -}}
{{- $path := first . }}{{ $section := last . }}
{{- if not (kindIs "map" $section) }}
  {{- include "leasehold.fail" (list "%v is %v, but must be a section. To switch TLS on, set the Secrets in `tls`." $path (toJson $section)) }}
{{- end }}
{{- range $key, $value := pick $section "plain_text" "require_client_certificate" }}
  {{- if kindIs "invalid" $value }}
    {{- $_ := unset $section $key }}
  {{- else if has (toString $value | trim) (list "true" "false") }}
    {{- $_ := set $section $key (toString $value | trim | eq "true") }}
  {{- else }}
    {{- include "leasehold.fail" (list "%v.%v is %v, but must be true or false." $path $key (toJson $value)) }}
  {{- end }}
{{- end }}
{{- end }}
