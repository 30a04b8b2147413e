{{- /* The value `cloudConfig`, a map of sections, in the INI dialect of the Go library gcfg. */ -}}
{{- define "cloudConfig" -}}
{{- range $section, $entries := .Values.cloudConfig -}}
[{{ $section }}]
{{ range $key, $value := $entries -}}
{{ $key }} = {{ quote $value }}
{{ end -}}
{{- end -}}
{{- end -}}
