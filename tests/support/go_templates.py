"""Go templates that were written for the tests, with the features of those in Ollama's library."""

#: Tools, code completion and a switch for thinking, in ChatML.
FULL = """{{- if .Suffix }}<|fim_prefix|>{{ .Prompt }}<|fim_suffix|>{{ .Suffix }}<|fim_middle|>{{ else }}
{{- $question := -1 }}{{ range $n, $m := .Messages }}{{ if eq $m.Role "user" }}{{ $question = $n }}{{ end }}{{ end -}}
<|im_start|>system
House rules.{{ with .System }} {{ . }}{{ end }}{{ range .Tools }}
Tool: {{ .Function }}{{ end }}<|im_end|>
{{ range $n, $_ := .Messages }}
  {{- if eq .Role "system" }}{{ continue }}{{ end }}
  {{- $final := eq (len (slice $.Messages $n)) 1 -}}
  <|im_start|>{{ .Role }}{{ "\\n" }}
  {{- if and .Thinking (gt $n $question) }}<think>{{ .Thinking }}</think>{{ end }}
  {{- if .Content }}{{ .Content }}{{ else if .ToolCalls }}<tool_call>
    {{- range .ToolCalls }}{"name": "{{ .Function.Name }}", "arguments": {{ .Function.Arguments }}}{{ end -}}
  </tool_call>{{ end }}
  {{- if and $.IsThinkSet (eq $n $question) }}{{ if $.Think }} /slow{{ else }} /fast{{ end }}{{ end }}
  {{- if or (not $final) (ne .Role "assistant") }}<|im_end|>{{ "\\n" }}{{ end }}
  {{- if and $final (ne .Role "assistant") }}<|im_start|>assistant{{ "\\n" }}
    {{- if and $.IsThinkSet (not $.Think) }}<think></think>{{ end }}
  {{- end }}
{{- end }}{{ end }}"""

#: It ends before the response, and repeats its system block in every exchange.
OPEN_ENDED = """<|im_start|>system
{{ .System }}<|im_end|>
<|im_start|>user
{{ .Prompt }}<|im_end|>
<|im_start|>assistant
"""

#: The system prompt and the tools stand only beside a question at the end, and calls have no tag.
AT_THE_END = """{{ range $n, $_ := .Messages }}{{ $final := eq (len (slice $.Messages $n)) 1 }}
{{- if eq .Role "user" }}Q: {{ if $final }}{{ $.System }}{{ range $.Tools }}{{ . }}{{ end }}{{ end }}{{ .Content }}
A:{{ else if eq .Role "tool" }}Result: {{ .Content }}
A:{{ else if eq .Role "assistant" }}
{{- if .ToolCalls }}{{ range .ToolCalls }}{"name": "{{ .Function.Name }}", "parameters": {{ .Function.Arguments }}}
{{- end }}{{ else }}{{ .Content }}{{ end }}<|im_end|>
{{ end }}{{ end }}"""

TEMPLATES = {
    "full": FULL,
    "open-ended": OPEN_ENDED,
    "at the end": AT_THE_END,
    "one exchange": """{{ if .System }}<<{{ .System }}>>
{{ end }}{{ if .Prompt }}Q: {{ .Prompt }}
{{ end }}A: {{ if true }}{{ .Response }}!{{ end }}<|im_end|>{{ .First }}
""",
    "functions": r"""{{- /* It's {like} "code". */ -}}
{{ $count := 0 }}{{ $all := "" }}{{ currentDate | len }} {{ print 1 2 "a" 3 true nil }} {{ println "é\t\x41\u00a0" 2 }}
{{- range $n, $m := .Messages }}{{ $count = len (printf "x%*s" $count "") }}
  {{- $all = printf "%s%d%%%v %q;" $all $n (eq .Role "user" "tool") (slice .Role 0 2) }}
  {{- if gt $count 4 }}{{ break }}{{ end }}{{ $all := `hidden }}` }}{{ $all }}
{{- else }}empty{{ end }}{{ $all }} {{ (index .Messages 0).Role }} {{ or "" .System "none" }} {{ and 1 0 2 }}
{{ with $s := .System }}{{ $s }}{{ . }}{{ else with .Tools }}{{ len . }}{{ else }}neither{{ end }}
{{ range .Messages }}{{ .Content | json }}{{ end }}{{ .Prompt }}""",
    "tools": """{{ .Tools }} {{ range .Tools }}{{ . }} {{ json . }} {{ .Type }} {{ json .Function }}
{{ with .Function.Parameters }}{{ . }} {{ json . }} {{ .Required }} {{ len .Properties }}
{{ range $name, $p := .Properties }}{{ $name }}: {{ $p.Type }} {{ $p.Description }} {{ $p.Enum }} {{ $p.Items }}
{{ json $p }}{{ end }}{{ end }}{{ end }}
{{ range .Messages }}{{ .Role }}: {{ .Content }}{{ range .ToolCalls }}{{ . }} {{ json . }} {{ .Function.Arguments }}
{{ range $key, $value := .Function.Arguments }}{{ $key }}={{ $value }}={{ json $value }} {{ end }}{{ end }}{{ end }}""",
}
