{{/* These repeat values.yaml, because --reuse-values ignores the defaults that an older chart did not have. */}}
{{- define "leasehold.teamDefaults" -}}
teams:
  enabled: false
  prefix: "apps/{namespace}/"
  oidc: {url: "", audience: "", ca: "", groupsClaim: groups, teamGroup: "", operatorGroup: ""}
quotas: {}
{{- end }}

{{/* Takes values and their defaults, and adds those that are missing. */}}
{{- define "leasehold.addDefaults" -}}
{{- $values := first . }}
{{- range $key, $default := last . }}
  {{- if kindIs "invalid" (index $values $key) }}
    {{- $_ := set $values $key $default }}
  {{- else if and (kindIs "map" $default) (kindIs "map" (index $values $key)) }}
    {{- include "leasehold.addDefaults" (list (index $values $key) $default) }}
  {{- end }}
{{- end }}
{{- end }}

{{/* "true" if the text is a prefix that ends with a slash. It may have one {namespace}, directly before a slash. */}}
{{- define "leasehold.isPrefix" -}}
{{- $matches := regexMatch `^[^{}[:cntrl:]]*(\{namespace\}(/[^{}[:cntrl:]]*)?)?/$` . }}
{{- if and $matches (le (len .) 128) (not (include "leasehold.isMistypedPrefix" .)) }}true{{ end }}
{{- end }}

{{/* A running server ignores an invalid access file, but cannot start with it. So these checks refuse what the servers refuse. */}}
{{- define "leasehold.checkTeams" -}}
{{- $v := .Values }}{{ $teams := $v.teams }}{{ $oidc := $teams.oidc }}
{{- $defaults := (include "leasehold.teamDefaults" . | fromYaml).teams }}
{{- if and $teams.enabled (not $v.secure) }}
  {{- include "leasehold.fail" (list "teams.enabled needs TLS and access rules. Set secure=true.") }}
{{- end }}
{{- range $key := list "prefix" "oidc" }}
  {{- if deepEqual (get $teams $key) (get $defaults $key) }}
  {{- else if not $teams.enabled }}
    {{- include "leasehold.fail" (list "teams.%v has no effect without teams. Set teams.enabled=true, or teams.%v=null." $key $key) }}
  {{- else if not (include "leasehold.writesRules" $) }}
    {{- include "leasehold.fail" (list "teams.%v has no effect, because accessSecret replaces the chart's rules. Move it to your file, or remove accessSecret." $key) }}
  {{- end }}
{{- end }}
{{- if not (and (contains "{namespace}/" $teams.prefix) (include "leasehold.isPrefix" $teams.prefix)) }}
  {{- include "leasehold.fail" (list "teams.prefix is %v, but must contain {namespace}/ once, and end with a slash. Write it like apps/{namespace}/, in at most 128 bytes." (toJson $teams.prefix)) }}
{{- end }}
{{- range $key := list "nodes" "store" }}
  {{- if and $teams.enabled (dig "settings" "tls" "require_client_certificate" false (get $v $key)) }}
    {{- include "leasehold.fail" (list "%v.settings.tls.require_client_certificate is true, but the pods of teams have no certificate. Remove it from your values." $key) }}
  {{- end }}
{{- end }}
{{- if not (deepEqual $oidc $defaults.oidc) }}{{ include "leasehold.checkOidc" $oidc }}{{ end }}
{{- end }}

{{/* Takes teams.oidc. */}}
{{- define "leasehold.checkOidc" -}}
{{- if or (not (regexMatch `^https://[^\s@?#/][^\s@?#]*$` .url)) (contains "/.well-known/" .url) }}
  {{- include "leasehold.fail" (list "teams.oidc.url is %v, but must be the issuer's https URL. Copy it from the claim `iss` of a token." (toJson .url)) }}
{{- end }}
{{- range $key, $meaning := dict "audience" "the claim `aud` of the issuer's tokens" "groupsClaim" "the name of the claim that lists the groups" }}
  {{- if not (regexMatch `^\S(.*\S)?$` (get $ $key)) }}
    {{- include "leasehold.fail" (list "teams.oidc.%v is %v. Set it to %v, without spaces around it." $key (toJson (get $ $key)) $meaning) }}
  {{- end }}
{{- end }}
{{- if and .ca (or (not (contains "-----BEGIN CERTIFICATE-----" .ca)) (contains "PRIVATE KEY" .ca)) }}
  {{- include "leasehold.fail" (list "teams.oidc.ca must be the content of a PEM file with certificates, and without a key. Use --set-file teams.oidc.ca=FILE.") }}
{{- end }}
{{- if not (or .teamGroup .operatorGroup) }}
  {{- include "leasehold.fail" (list "teams.oidc gives nobody a permission. Set teams.oidc.teamGroup, such as team-{namespace}, or teams.oidc.operatorGroup.") }}
{{- end }}
{{- $word := `[^\s{}*,;"']` }}
{{- $words := printf "(%s+ )*%s" $word $word }}
{{- if and .teamGroup (not (regexMatch (printf `^(%s+ ?)?\{namespace\}([_:/.@](%s+)?)?$` $words $words) .teamGroup)) }}
  {{- include "leasehold.fail" (list "teams.oidc.teamGroup is %v, but must contain {namespace} once, at the end or before one of _:/.@. Write it like team-{namespace}." (toJson .teamGroup)) }}
{{- end }}
{{- if and .operatorGroup (not (regexMatch (printf "^%s+$" $words) .operatorGroup)) }}
  {{- include "leasehold.fail" (list "teams.oidc.operatorGroup is %v, but must be the name of one group. Write it without stars, braces, quotes or commas." (toJson .operatorGroup)) }}
{{- end }}
{{- end }}

{{- define "leasehold.checkQuotas" -}}
{{- range $prefix, $size := .Values.quotas }}
  {{- if kindIs "invalid" $size }}
    {{- $_ := unset $.Values.quotas $prefix }}
  {{- else if not (include "leasehold.isPrefix" $prefix) }}
    {{- include "leasehold.fail" (list "quotas has the key %v, but needs a prefix that ends with a slash, such as apps/billing/ or apps/{namespace}/. In --set, write a dot as \\." (toJson $prefix)) }}
  {{- else if not (regexMatch `^[1-9][0-9]{0,5}(\.[0-9]+)? ?[KMGT]i?B?$` (toString $size)) }}
    {{- include "leasehold.fail" (list "quotas.%v is %v, but must be a size with a unit, such as 500MiB or 10GiB. To remove the quota, set it to null." $prefix (toJson $size)) }}
  {{- else if not (and $.Values.secure $.Values.store.enabled) }}
    {{- include "leasehold.fail" (list "quotas.%v has no effect without access rules and a store. Set secure=true and store.enabled=true." $prefix) }}
  {{- else if not (include "leasehold.writesRules" $) }}
    {{- include "leasehold.fail" (list "quotas.%v has no effect, because accessSecret replaces the chart's rules. Move the quota to your file, or remove accessSecret." $prefix) }}
  {{- end }}
{{- end }}
{{- end }}
